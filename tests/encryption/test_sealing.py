"""The sealed blob format: a blob unseals only unchanged, and only in its own context."""

import zlib
from uuid import UUID

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand
from hypothesis import given
from hypothesis import strategies as st

from fencepost.encryption import sealing
from fencepost.encryption.keyring import Keyring
from fencepost.errors import KeyUnavailableError, UndecryptableError

EVENT = UUID("0190b2f0-0000-7000-8000-000000000001")
OTHER_EVENT = UUID("0190b2f0-0000-7000-8000-000000000002")
OLD, NEW = Keyring.generate_key_setting(), Keyring.generate_key_setting()


@pytest.fixture
def keyring() -> Keyring:
    return Keyring.parse(OLD)


def seal(keyring: Keyring, data: bytes = b'{"a":1}') -> bytes:
    return keyring.seal_payload(
        data, event_id=EVENT, content_type="application/json", event_type="invoice.paid"
    )[1]


def open_(
    keyring: Keyring,
    blob: bytes,
    event_id: UUID = EVENT,
    content_type: str = "application/json",
    event_type: str = "invoice.paid",
) -> bytes:
    return keyring.unseal_payload(
        blob, event_id=event_id, content_type=content_type, event_type=event_type
    )


@given(data=st.binary(max_size=2000))
def test_sealing_and_unsealing_round_trips_any_payload(data: bytes) -> None:
    keyring = Keyring.parse(OLD)
    assert open_(keyring, seal(keyring, data)) == data


def test_sealing_a_payload_twice_uses_different_nonces(keyring: Keyring) -> None:
    first, second = seal(keyring), seal(keyring)
    head = 6 + len(keyring.key_ids[0])
    assert first[:head] == second[:head]
    assert first[head : head + 12] != second[head : head + 12]
    assert first[head + 60 : head + 72] != second[head + 60 : head + 72]


def test_any_flipped_bit_makes_a_blob_undecryptable(keyring: Keyring) -> None:
    blob = seal(keyring)
    for bit in range(len(blob) * 8):
        changed = bytearray(blob)
        changed[bit // 8] ^= 1 << bit % 8
        with pytest.raises(UndecryptableError):
            open_(keyring, bytes(changed))


def test_a_truncated_or_extended_blob_is_undecryptable(keyring: Keyring) -> None:
    blob = seal(keyring)
    for length in range(len(blob)):
        with pytest.raises(UndecryptableError):
            open_(keyring, blob[:length])
    with pytest.raises(UndecryptableError):
        open_(keyring, blob + b"\0")


def test_a_payload_is_bound_to_its_event_id_content_type_and_event_type(keyring: Keyring) -> None:
    blob = seal(keyring)
    with pytest.raises(UndecryptableError):
        open_(keyring, blob, event_id=OTHER_EVENT)
    with pytest.raises(UndecryptableError):
        open_(keyring, blob, content_type="text/plain")
    with pytest.raises(UndecryptableError):
        open_(keyring, blob, event_type="invoice.void")


def test_the_border_between_content_type_and_event_type_cannot_move(keyring: Keyring) -> None:
    _, blob = keyring.seal_payload(b"x", event_id=EVENT, content_type="a/bc", event_type="d")
    with pytest.raises(UndecryptableError):
        keyring.unseal_payload(blob, event_id=EVENT, content_type="a/b", event_type="cd")


def test_rewrapping_with_another_event_id_fails(keyring: Keyring) -> None:
    blob = seal(keyring)
    with pytest.raises(UndecryptableError):
        keyring.rewrap_payload(blob, event_id=OTHER_EVENT)


def test_a_missing_key_raises_key_unavailable(keyring: Keyring) -> None:
    blob = seal(Keyring.parse(NEW))
    with pytest.raises(KeyUnavailableError, match=NEW.partition(":")[0]):
        open_(keyring, blob)
    assert open_(Keyring.parse(f"{OLD},{NEW}"), blob) == b'{"a":1}'


def test_a_different_key_under_the_blobs_key_id_raises_key_unavailable() -> None:
    key_id = OLD.partition(":")[0]
    namesake = Keyring.parse(f"{key_id}:{NEW.partition(':')[2]}")
    with pytest.raises(KeyUnavailableError, match="another key"):
        open_(namesake, seal(Keyring.parse(OLD)))


def test_a_newer_blob_version_raises_key_unavailable(keyring: Keyring) -> None:
    blob = seal(keyring)
    end = 6 + blob[5]
    newer = b"\x03" + zlib.crc32(b"\x03" + blob[5:end]).to_bytes(4, "big") + blob[5:]
    with pytest.raises(KeyUnavailableError, match="newer"):
        open_(keyring, newer)


def test_rewrapping_leaves_nonce_and_data_as_they_are() -> None:
    blob = seal(Keyring.parse(OLD))
    both = Keyring.parse(f"{NEW},{OLD}")
    key_id, rewrapped = both.rewrap_payload(blob, event_id=EVENT)
    assert key_id == NEW.partition(":")[0] == sealing.key_id_of_blob(rewrapped)
    untouched = 12 + len(b'{"a":1}') + 16
    assert rewrapped[-untouched:] == blob[-untouched:]
    assert rewrapped[:-untouched] != blob[:-untouched]
    assert open_(Keyring.parse(NEW), rewrapped) == b'{"a":1}'


def test_a_secret_unseals_only_in_its_own_context(keyring: Keyring) -> None:
    blob = keyring.seal_with_context(b"https://example.com/t0ken", context=("endpoint", "1"))
    assert (
        keyring.unseal_with_context(blob, context=("endpoint", "1")) == b"https://example.com/t0ken"
    )
    for context in (("endpoint", "2"), ("headers", "1"), ("endpoint1",), ("endpoint", "1", "")):
        with pytest.raises(UndecryptableError):
            keyring.unseal_with_context(blob, context=context)


def test_a_sealed_secret_cannot_be_unsealed_as_a_payload(keyring: Keyring) -> None:
    with pytest.raises(UndecryptableError):
        open_(
            keyring,
            keyring.seal_with_context(
                b"x", context=(str(EVENT), "application/json", "invoice.paid")
            ),
        )


def test_the_blob_layout_matches_its_documentation() -> None:
    """Decrypts a blob step by step, following the docstring of ``sealing``."""
    key = bytes(range(32))
    place, aad = sealing.join_length_prefixed("place"), sealing.join_length_prefixed("aad")
    blob = sealing.seal_blob(b"data", key=key, key_id="k1", place=place, aad=aad)
    assert blob[0] == 1
    assert blob[1:5] == zlib.crc32(b"\x01\x02k1").to_bytes(4, "big")
    assert blob[5:8] == b"\x02k1"
    wrap_aad = (
        b"\x00\x00\x00\x15fencepost.data-key.v1"
        b"\x00\x00\x00\x09\x00\x00\x00\x05place"
        b"\x00\x00\x00\x02k1"
    )
    wrap_key = HKDFExpand(hashes.SHA256(), 32, wrap_aad).derive(key)
    data_key = AESGCM(wrap_key).decrypt(blob[8:20], blob[20:68], wrap_aad)
    assert AESGCM(data_key).decrypt(blob[68:80], blob[80:], aad) == b"data"


@given(left=st.lists(st.binary(max_size=9)), right=st.lists(st.binary(max_size=9)))
def test_length_prefixed_joins_of_different_parts_never_collide(
    left: list[bytes], right: list[bytes]
) -> None:
    assert (sealing.join_length_prefixed(*left) == sealing.join_length_prefixed(*right)) == (
        left == right
    )
