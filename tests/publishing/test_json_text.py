"""SQL and a batch treat a string that holds JSON as ``publish`` does."""

import json

import psycopg
import pytest

from fencepost.errors import InvalidInputError
from fencepost.events import JSON_CONTENT_TYPE, check_payload
from fencepost.ndjson import parse_event_lines


def from_sql(conn, text):
    conn.execute("SELECT webhook_publish_json('a.b', to_jsonb(%s::text))", [text])
    return conn.execute("SELECT payload FROM webhook_tenant_outbox").fetchone()[0]


def from_batch(_conn, text):
    (line,) = parse_event_lines(json.dumps({"event_type": "a.b", "payload": text}).encode())
    check_payload(line.payload, JSON_CONTENT_TYPE, max_bytes=1000)
    return line.payload


@pytest.mark.parametrize("send", [from_sql, from_batch])
class TestString:
    @pytest.mark.parametrize("text", ['{"b":1,"a":"NaN"}', '\n [1, "é\\u0000"]', '"text"'])
    def test_json_text_is_sent_unchanged(self, conn, send, text):
        assert send(conn, text) == text.encode()

    @pytest.mark.parametrize("text", ["[draft] hello", '{"a":1,}', "4711", "true", ""])
    def test_other_text_is_sent_as_a_json_string(self, conn, send, text):
        assert json.loads(send(conn, text)) == text

    @pytest.mark.parametrize("text", ['{"a": NaN}', "\ufeff{}", "[" * 65 + "]" * 65])
    def test_json_text_is_refused_where_its_bytes_would_be(self, conn, send, text):
        with pytest.raises((InvalidInputError, psycopg.errors.InvalidParameterValue), match="JSON"):
            send(conn, text)
