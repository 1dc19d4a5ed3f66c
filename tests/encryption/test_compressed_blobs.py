"""Compressing payloads before they are sealed, and unpacking them within a size limit."""

import base64
import tracemalloc
import zlib
from random import Random
from unittest.mock import patch
from uuid import UUID

import pytest

from fencepost import testing
from fencepost.encryption import deflate, sealing
from fencepost.encryption.keyring import Keyring
from fencepost.errors import UndecryptableError
from support.payloads import invoice

EVENT = {"event_id": UUID(int=1), "content_type": "application/json", "event_type": "a.b"}
RING = Keyring.parse(testing.KEYS)
NOISE = Random(1).randbytes(100_000)
GOLDEN = (
    "Ao58VKcFdGVzdHO2L8JmyPa8h6LNyKFj1XTOoERBtkveqYeQ8jd0br6bZCX5o+axVqnMvYXU0/vDB1I7i5NzSRVM"
    "E0limtIAABOIg+3YZQir3iQI2gs8p/uKJ8eIPkcI7JrX9Sl6RixV+eaejKopJNjX5d7bWgLko1VEnDv2PX3bgQFt"
    "bkktkdGLy9/UmfXjFw=="
)


def seal(data):
    return RING.seal_payload(data, **EVENT, compress=True)[1]


def with_version(blob, version):
    head = bytes([version])
    return head + zlib.crc32(head + blob[5 : 6 + blob[5]]).to_bytes(4) + blob[5:]


def test_a_golden_compressed_blob_can_still_be_unsealed():
    assert RING.unseal_payload(base64.b64decode(GOLDEN), **EVENT) == b"ab" * 2500


@pytest.mark.parametrize(
    ("data", "version"),
    [
        pytest.param(b"", 1, id="empty"),
        pytest.param(invoice(deflate.MIN_BYTES - 1), 1, id="small"),
        pytest.param(invoice(deflate.MIN_BYTES), 2, id="large enough"),
        pytest.param(memoryview(invoice()), 2, id="a view"),
        pytest.param(invoice().replace(b'"', b""), 2, id="text"),
        pytest.param(NOISE + bytes(2000) + NOISE, 1, id="a misleading sample"),
    ],
)
def test_only_large_compressible_data_is_compressed(data, version):
    blob = seal(data)
    assert (blob[0], RING.unseal_payload(blob, **EVENT)) == (version, data)


@pytest.mark.parametrize("encode", [bytes, base64.b64encode])
def test_incompressible_data_is_detected_from_a_small_sample(encode):
    with patch.object(zlib, "compress", wraps=zlib.compress) as compress:
        assert deflate.pack(encode(NOISE)) is None
    assert sum(len(call.args[0]) for call in compress.call_args_list) <= 1024


def test_version_and_size_are_authenticated():
    blob = seal(invoice())
    at = 66 + blob[5]
    for changed in (
        with_version(blob[:at] + blob[at + 4 :], 1),
        blob[:at] + (20_000).to_bytes(4) + blob[at + 4 :],
        *(blob[:end] for end in range(120)),
    ):
        with pytest.raises(UndecryptableError, match="changed, moved or cut"):
            RING.unseal_payload(changed, **EVENT)


def test_a_stream_must_hold_exactly_the_published_size():
    right = zlib.compress(bytes(5000), wbits=-15)
    for stream in (right[:-1], right + b"x", b"\xff", zlib.compress(bytes(4999), wbits=-15)):
        with pytest.raises(UndecryptableError):
            deflate.unpack(stream, 5000)


@pytest.mark.parametrize("size", [0, 5000])
def test_unpacking_stops_at_the_published_size(size):
    with patch.object(deflate, "pack", return_value=zlib.compress(bytes(10**7), 1, -15)):
        blob = seal(bytes(size))
    tracemalloc.start()
    try:
        with pytest.raises(UndecryptableError):
            RING.unseal_payload(blob, **EVENT)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 10**7 / 2


def test_rotation_needs_only_the_head_and_keeps_the_version():
    new = f"{'k' * 32}:{base64.b64encode(NOISE[:32]).decode()}"
    blob = seal(invoice())
    cut = sealing.MAX_BLOB_HEADER_BYTES
    _, head = Keyring.parse(f"{new},{testing.KEYS}").rewrap_payload(
        blob[:cut], event_id=UUID(int=1)
    )
    assert Keyring.parse(new).unseal_payload(head + blob[cut:], **EVENT) == invoice()
