"""The benchmark's generated payloads, and its files of real ones."""

import gzip
import json
import zlib

import pytest

from fencepost.bench.payloads import PayloadFileError, read_payloads
from fencepost.bench.plan import BenchmarkPlan

LINES = '{"event_type": "a.b", "payload": {"é": "\u2028"}}\r\n\r\n{"payload": "\\\\u0000"}\n[1]'


@pytest.mark.parametrize(("size", "share_at_github"), [(500, 0.54), (2000, 0.3), (10_000, 0.18)])
def test_generated_payloads_are_as_hard_to_compress_as_real_ones(size, share_at_github):
    payloads = [BenchmarkPlan(payload=size).event_payload(number) for number in range(10)]
    assert [json.loads(payload)["number"] for payload in payloads] == list(range(10))
    assert {len(payload) for payload in payloads} == {size}
    assert sum(len(zlib.compress(each, 1)) for each in payloads) > share_at_github * size * 10


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_payload_file_may_be_gzipped_and_in_utf8_or_utf16(tmp_path, pack, encoding):
    path = tmp_path / "events"
    path.write_bytes(pack(LINES.encode(encoding)))
    found = [json.loads(payload) for payload in read_payloads(path)]
    assert found == [{"é": "\u2028"}, {"payload": "\\u0000"}, [1]]


BAD_FILES = {
    "no payloads": b" \n",
    "line 2 is not JSON": b'{}\n{\n"a": 1}',
    "line 1 is not JSON": b"[NaN]",
    "jsonb refuses": rb'"\u0000"',
    "more than": b'"%s"' % (b"a" * 300_000),
    "neither UTF-8": b'"\xe9"',
    "cannot be read": gzip.compress(b"{}\n")[:-5],
}


@pytest.mark.parametrize("says", BAD_FILES)
def test_an_invalid_payload_file_is_rejected_with_the_reason(tmp_path, says):
    path = tmp_path / "events"
    path.write_bytes(BAD_FILES[says])
    with pytest.raises(PayloadFileError, match=says):
        read_payloads(path)
