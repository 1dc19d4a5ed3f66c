"""Markers such as ``x-internal`` make an imported event type private, or cause a warning."""

import pytest

from fencepost.catalogue.importing import parse_event_types_file

OPERATION = "webhooks: {a: {post: {MARK}}}"
BODY = "webhooks: {a: {post: {requestBody: {content: {application/json: {schema: SCHEMA}}}}}}"
PLACES = [
    OPERATION,
    "webhooks: {a: {MARK, post: {}}}",
    "webhooks: {a: {MARK, $ref: '#/item'}}\nitem: {post: {}}",
    "webhooks: {a: {post: {tags: [s, t]}}}\ntags: [{name: t, MARK}]",
    "paths: {/p: {post: {MARK, callbacks: {a: {url: {post: {}}}}}}}",
    "asyncapi: 2.6.0\nchannels: {a: {MARK, subscribe: {message: {}}}}",
    "asyncapi: 2.6.0\nchannels: {a: {subscribe: {traits: [{MARK}], message: {}}}}",
    "asyncapi: 3.0.0\nchannels: {c: {messages: {a: {MARK}}}}",
    "asyncapi: 3.0.0\nchannels: {c: {messages: {a: {tags: [$ref: '#/t']}}}}\nt: {name: t, MARK}",
    (
        "asyncapi: 3.0.0\nchannels: {c: {messages: {a: {tags: [name: t]}}}}\n"
        "info: {tags: [{name: t, MARK}]}"
    ),
]


def read(document, mark):
    contents = parse_event_types_file(document.replace("MARK", mark).encode())
    fields = contents.types["a"]
    return (fields.get("internal"), fields.get("feature")), " ".join(contents.warnings)


@pytest.mark.parametrize("document", PLACES)
def test_x_internal_on_an_operation_channel_or_tag_makes_the_type_internal(document):
    assert read(document, "x-internal: true")[0] == (True, None)


@pytest.mark.parametrize(
    ("mark", "privacy"),
    [
        ("x-hidden: yes", (True, None)),
        ("x-internal: false", (None, None)),
        ("x-svix-feature-flags: []", (None, None)),
        ("x-svix-feature-flags: [beta]", (False, "beta")),
        ("x-svix-feature-flag: beta", (False, "beta")),
        ("x-svix-feature-flags: [beta, eu]", (True, None)),
        ("x-svix-feature-flags: [{a: b}]", (True, None)),
        ("x-svix-feature-flag: beta, x-internal: true", (True, None)),
        ("x-internal: true, x-fencepost: {internal: false, feature: null}", (False, None)),
    ],
)
def test_vendor_extensions_set_the_internal_and_feature_fields(mark, privacy):
    assert read(OPERATION, mark)[0] == privacy


@pytest.mark.parametrize(
    "document",
    [
        BODY.replace("SCHEMA", "{type: object, MARK}"),
        BODY.replace("SCHEMA", "{$ref: '#/x'}") + "\nx: {type: object, MARK}",
        BODY.replace("SCHEMA", "{$ref: '#/x', MARK}") + "\nx: {type: object}",
        BODY.replace("SCHEMA", "{$ref: '#/x', required: [id]}") + "\nx: {type: object, MARK}",
        "asyncapi: 3.0.0\nchannels: {c: {messages: {a: {payload: {type: object, MARK}}}}}",
        "event_types: {a: {schema: {type: object, MARK}}}",
    ],
)
def test_x_internal_on_the_root_of_a_schema_makes_the_type_internal(document):
    privacy, warnings = read(document, "x-internal: true")
    assert privacy == (True, None)
    assert "a part" not in warnings


def test_x_internal_on_a_schema_property_causes_a_warning():
    document = "event_types: {a: {schema: {properties: {cost: {MARK}}}}}"
    assert "its schema has a part marked x-internal" in read(document, "x-internal: true")[1]
