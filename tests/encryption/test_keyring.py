"""Keyrings: parsing without revealing keys, choosing the key to use, and MACs."""

import base64

import pytest

from fencepost.encryption import sealing
from fencepost.encryption.keyring import Keyring
from fencepost.errors import KeyUnavailableError, SettingsError, UndecryptableError

KEY = base64.b64encode(bytes(range(32))).decode()
OTHER_KEY = base64.b64encode(bytes(range(32, 64))).decode()


def test_the_first_key_seals_and_every_key_unseals() -> None:
    old, both = Keyring.parse(f"old:{KEY}"), Keyring.parse(f"new:{OTHER_KEY}, old:{KEY}\n")
    assert both.key_ids == ("new", "old")
    assert (
        both.unseal_with_context(old.seal_with_context(b"x", context=("a",)), context=("a",))
        == b"x"
    )
    with pytest.raises(KeyUnavailableError, match="new"):
        old.unseal_with_context(both.seal_with_context(b"x", context=("a",)), context=("a",))


def test_two_keys_that_share_an_id_both_unseal_and_verify() -> None:
    one, other = Keyring.parse(f"key1:{KEY}"), Keyring.parse(f"key1:{OTHER_KEY}")
    both = Keyring.parse(f"key1:{OTHER_KEY},key1:{KEY}")
    for ring in (one, other):
        assert (
            both.unseal_with_context(ring.seal_with_context(b"x", context=("a",)), context=("a",))
            == b"x"
        )
        assert both.verify_mac(ring.compute_mac("x"), "x")
        assert not both.verify_mac(ring.compute_mac("x"), "y")
    anew = both.rewrap_with_context(one.seal_with_context(b"x", context=("a",)), context=("a",))
    assert other.unseal_with_context(anew, context=("a",)) == b"x"
    with pytest.raises(KeyUnavailableError, match="another key that is also called key1"):
        one.unseal_with_context(anew, context=("a",))


def test_a_blob_without_a_check_value_unseals_when_two_keys_share_its_id(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Earlier releases did not put the key's check value in the nonce."""
    one = Keyring.parse(f"key1:{KEY}")
    with monkeypatch.context() as earlier:
        earlier.setattr(sealing, "key_check_value", lambda _: bytes.fromhex("00112233"))
        sealed = one.seal_with_context(b"x", context=("a",))
    assert one.unseal_with_context(sealed, context=("a",)) == b"x"
    both = Keyring.parse(f"key1:{OTHER_KEY},key1:{KEY}")
    assert both.unseal_with_context(sealed, context=("a",)) == b"x"


def test_generated_key_settings_are_valid_and_unique() -> None:
    first, second = Keyring.generate_key_setting(), Keyring.generate_key_setting()
    assert first != second
    assert len(Keyring.parse(f"{first},{second}").key_ids) == 2


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("", "entry 1 must be id:base64key"),
        (f":{KEY}", "entry 1 must be id:base64key"),
        (f"a b:{KEY}", "entry 1 must be id:base64key"),
        (f"é:{KEY}", "entry 1 must be id:base64key"),
        (f"{'k' * 33}:{KEY}", "entry 1 must be id:base64key"),
        (f"a:{KEY},", "entry 2 must be id:base64key"),
        ("a:changeme", "key a must be base64 of exactly 32 bytes"),
        ("a:", "key a must be base64 of exactly 32 bytes"),
        (f"a:{KEY}!", "key a must be base64 of exactly 32 bytes"),
        (f"a:{KEY[:-2]}", "key a must be base64 of exactly 32 bytes"),
        ("a:" + base64.b64encode(bytes(range(31))).decode(), "exactly 32 bytes"),
        ("a:" + base64.b64encode(bytes(range(33))).decode(), "exactly 32 bytes"),
        ("a:" + base64.b64encode(bytes(32)).decode(), "key a is not random"),
        ("a:" + base64.b64encode(b"changeme" * 4).decode(), "key a is not random"),
        (f"a:{KEY},a:{KEY}", "key a is given twice"),
        (f"a:{KEY},b:{KEY}", "key b has the key of another id"),
        ("aws-kms:", "entry 1 must name a key in AWS KMS by its id, by its ARN or as alias/NAME"),
        (f"aws-kms:{KEY}", "entry 1 must name a key in AWS KMS"),
        (f"a:{KEY},aws-kms:my-key", "entry 2 must name a key in AWS KMS"),
        ("aws-kms:arn:aws:s3:::bucket", "entry 1 must name a key in AWS KMS"),
        (
            "aws-kms:alias/x,aws-kms:alias/x",
            "entry 2 names a key in AWS KMS that is already listed",
        ),
    ],
)
def test_a_bad_keyring_is_refused_without_quoting_keys(text: str, fault: str) -> None:
    with pytest.raises(SettingsError) as caught:
        Keyring.parse(text, purpose="endpoints")
    assert fault in str(caught.value)
    assert str(caught.value).startswith("FENCEPOST_ENDPOINT_KEYS: ")
    for encoded in (KEY, OTHER_KEY, "changeme", base64.b64encode(bytes(32)).decode()):
        assert encoded not in str(caught.value)


def test_all_invalid_entries_are_reported_in_one_error() -> None:
    with pytest.raises(SettingsError) as caught:
        Keyring.parse(f"a:short,?:{KEY},b:{KEY},b:{KEY}")
    assert len(str(caught.value).splitlines()) == 3


def test_a_keyrings_repr_shows_only_key_ids() -> None:
    keyring = Keyring.parse(f"new:{OTHER_KEY},old:{KEY}")
    assert repr(keyring) == str(keyring) == "Keyring(new, old)"


def test_a_mac_verifies_after_rotation() -> None:
    mac = Keyring.parse(f"old:{KEY}").compute_mac("invoice.paid", b"{}")
    both = Keyring.parse(f"new:{OTHER_KEY},old:{KEY}")
    assert both.verify_mac(mac, "invoice.paid", b"{}")
    assert both.compute_mac("invoice.paid", b"{}") != mac
    assert not both.verify_mac(mac, "invoice.paid", b"{ }")
    assert not both.verify_mac(mac, "invoice.paid{", b"}")


def test_verifying_a_mac_of_a_missing_key_raises_key_unavailable() -> None:
    mac = Keyring.parse(f"old:{KEY}").compute_mac("x")
    with pytest.raises(KeyUnavailableError, match="old"):
        Keyring.parse(f"new:{OTHER_KEY}").verify_mac(mac, "x")


@pytest.mark.parametrize("mac", [b"", b"\x00", b"\xff", b"\x03o d", b"\x02\xff\xfe" + bytes(32)])
def test_a_malformed_mac_is_rejected(mac: bytes) -> None:
    with pytest.raises(UndecryptableError):
        Keyring.parse(f"old:{KEY}").verify_mac(mac, "x")


def test_a_truncated_mac_does_not_verify() -> None:
    keyring = Keyring.parse(f"old:{KEY}")
    mac = keyring.compute_mac("x")
    for end in range(4, len(mac)):
        assert not keyring.verify_mac(mac[:end], "x")


@pytest.mark.parametrize("lengths", [(1, 32), (32, 1), (32, 32)])
def test_rewrapping_needs_only_the_blob_header(lengths: tuple[int, int]) -> None:
    old, new = (letter * length for letter, length in zip("on", lengths, strict=True))
    sealed = Keyring.parse(f"{old}:{KEY}").seal_with_context(b"x" * 100, context=("a",))
    assert sealing.MAX_BLOB_HEADER_BYTES == 98, "as in rewrapping.sql"
    both = Keyring.parse(f"{new}:{OTHER_KEY},{old}:{KEY}")
    anew = both.rewrap_with_context(sealed[:98], context=("a",)) + sealed[98:]
    assert (
        Keyring.parse(f"{new}:{OTHER_KEY}").unseal_with_context(anew, context=("a",)) == b"x" * 100
    )
    with pytest.raises(UndecryptableError):
        both.rewrap_with_context(sealed[:98], context=("b",))
