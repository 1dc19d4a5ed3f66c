"""Small schemas and payloads that cost the validator exponential work."""


def expression_schema(ref="#"):
    """Return a ``oneOf`` of three recursive nodes and a leaf."""
    args = {"type": "array", "items": {"$ref": ref}}
    nodes = [
        {"type": "object", "properties": {"op": {"const": op}, "args": args}, "required": ["op"]}
        for op in ("and", "or", "not")
    ]
    return {"oneOf": [*nodes, {"type": "integer"}]}


def expression(depth, leaf):
    for _ in range(depth):
        leaf = {"op": "not", "args": [leaf]}
    return leaf


def doubling_schema(levels, keyword="anyOf", **extra):
    """Return a schema for integers, in which each level refers twice to the next."""
    definitions = {
        str(n): {keyword: [{"$ref": f"#/$defs/{n + 1}"}] * 2, **extra} for n in range(levels)
    }
    return {"$ref": "#/$defs/0", "$defs": definitions | {str(levels): {"type": "integer"}}}


# These are beyond what is checked in process, but leave the machine alive if a limit is lost.
ORDER_SCHEMA = {
    "properties": {
        "rule": {"$ref": "#/$defs/rule"},
        "count": {"$ref": "#/$defs/0"},
        "total": {"type": "integer"},
    },
    "$defs": {"rule": expression_schema("#/$defs/rule"), **doubling_schema(28)["$defs"]},
}
GOOD_ORDER = {"rule": expression(12, 1), "count": 1, "total": 1}
BAD_ORDERS = {
    "$.rule: the value is not valid under exactly one": {"rule": expression(7, "x")},
    '$.total: the value is not of type "integer"': GOOD_ORDER | {"total": "x"},
    "$: checking it takes too much time or memory": {"count": "x"},
}
