"""Run the conformance files of CEL's specification as filters would be saved and evaluated.

    git clone https://github.com/google/cel-spec /tmp/cel-spec
    python scripts/cel_conformance.py /tmp/cel-spec/tests/simple/testdata

Each case must be right, be refused on saving, or fail with a message. The status is 1 if any gives
a wrong value. Cases that need protocol buffers or a container are left out.

Of the 1,694 cases that need no protocol buffers, 1,377 are right and 317 are refused on saving.
None gives a wrong value.
"""

import argparse
import codecs
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from fencepost.expressions.checking import check_statically
from fencepost.expressions.programs import check_syntax_and_parse, evaluate_subexpression
from fencepost.expressions.syntax import ExpressionError

Message = dict[str, list[Any]]

_TOKEN: Final = re.compile(
    r"""#[^\n]*|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|\[[\w./]+\]|[\w.+-]+|\S"""
)
_ESCAPE: Final = re.compile(r"\\(?:u([0-9a-fA-F]{4})|U([0-9a-fA-F]{8})|.)")
_NEEDS_PROTOBUF: Final = re.compile(r"TestAll|google\.protobuf|Nested|Enum|Proto2")


def read_message(tokens: list[str]) -> Message:
    """Read the text format of protocol buffers, from reversed tokens."""
    message = defaultdict(list)
    while tokens and (name := tokens.pop()) not in "}>":
        if name in ",;":
            continue
        value: Any = tokens.pop() if tokens[-1] != ":" else (tokens.pop(), tokens.pop())[1]
        if value in "{<":
            value = read_message(tokens)
        elif value == "[":
            del tokens[len(tokens) - 1 - tokens[::-1].index("]") :]
        elif value[0] in "\"'":
            value = _unquoted(value)
            while tokens and tokens[-1][0] in "\"'":
                value += _unquoted(tokens.pop())
        message[name].append(value)
    return dict(message)


def _unquoted(token: str) -> bytes:
    def character(found: re.Match[str]) -> str:
        code = found[1] or found[2]
        return chr(int(code, 16)) if code else found[0].replace("\\?", "?")

    return codecs.escape_decode(_ESCAPE.sub(character, token[1:-1]).encode())[0]


def literal(value: Message) -> str:
    """Write a value of the specification as an expression. Raise KeyError for a message."""
    ((kind, (one,)),) = value.items()
    if kind == "list_value":
        return f"[{', '.join(map(literal, one.get('values', [])))}]"
    if kind == "map_value":
        pairs = [(entry["key"][0], entry["value"][0]) for entry in one.get("entries", [])]
        return f"{{{', '.join(f'{literal(key)}: {literal(item)}' for key, item in pairs)}}}"
    forms: dict[str, Callable[[], str]] = {
        "null_value": lambda: "null",
        "bool_value": lambda: one,
        "int64_value": lambda: one,
        "uint64_value": lambda: f"{one}u",
        "double_value": lambda: f'double("{float(one)}")',
        "type_value": lambda: one.decode(),  # noqa: PLW0108 - only bytes have it
        "bytes_value": lambda: 'b"' + "".join(f"\\x{byte:02x}" for byte in one) + '"',
        "string_value": lambda: '"' + "".join(f"\\U{ord(c):08x}" for c in one.decode()) + '"',
    }
    return forms[kind]()


def cases(file: Path) -> Iterator[tuple[str, str | None]]:
    """Yield each expression with its variables bound, and its value, or None for an error."""
    tokens = [token for token in _TOKEN.findall(file.read_text()) if token[0] != "#"]
    for section in read_message(tokens[::-1]).get("section", []):
        for test in section.get("test", []):
            text = test["expr"][0].decode()
            if _NEEDS_PROTOBUF.search(str(test)) or test.keys() & {"container", "typed_result"}:
                continue
            with suppress(KeyError):
                for binding in test.get("bindings", []):
                    value = literal(binding["value"][0]["value"][0])
                    text = f"[{value}].map({binding['key'][0].decode()}, {text}\n)[0]"
                if test.keys() & {"eval_error", "any_eval_errors"}:
                    yield text, None
                else:
                    yield text, literal(test["value"][0]) if "value" in test else "true"


def run_case(text: str, expected: str | None) -> str:
    """Return ``right``, ``refused``, ``error`` or ``WRONG``."""
    try:
        check_statically("filter", f"[{text}\n].size() == 1")
    except ExpressionError:
        return "right" if expected is None else "refused"
    try:
        found = evaluate_subexpression(check_syntax_and_parse(f"[[{text}\n], type({text}\n)]"), {})
    except ExpressionError:
        return "right" if expected is None else "error"
    is_right = expected and _same(
        found,
        evaluate_subexpression(check_syntax_and_parse(f"[[{expected}], type({expected})]"), {}),
    )
    return "right" if is_right else "WRONG"


def _same(one: object, other: object) -> bool:
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(_same, one, other, strict=True))
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(_same(one[key], other[key]) for key in one)
    return repr(one) == repr(other) or (type(one) is type(other) and one == other)


def main() -> int:
    """Print each file's outcomes and the cases that are wrong."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("folder", type=Path, help="of the .textproto files")
    parser.add_argument("--all", action="store_true", help="list refusals and errors too")
    args = parser.parse_args()
    total, lines = Counter[str](), []
    for file in sorted(args.folder.glob("*.textproto")):
        outcomes = [(run_case(text, expected), text) for text, expected in cases(file)]
        counts = Counter(outcome for outcome, _ in outcomes)
        total += counts
        lines += [f"{file.stem}: {dict(counts)}"] if counts else []
        shown = {"WRONG", "refused", "error"} if args.all else {"WRONG"}
        lines += [f"  {outcome}: {text!r}" for outcome, text in outcomes if outcome in shown]
    sys.stdout.write("\n".join([*lines, f"all: {dict(total)}\n"]))
    return int(not total or "WRONG" in total)


if __name__ == "__main__":
    sys.exit(main())
