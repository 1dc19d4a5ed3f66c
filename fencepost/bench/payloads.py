"""The benchmark's payloads: generated ones, or those of a file."""

import base64
import codecs
import gzip
import io
import json
import random
import zlib
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final

from fencepost.errors import FencepostError

MAX_PAYLOAD_BYTES: Final = 262_000  # the default limit, less room for an event's number and time

_MAX_FILE_BYTES: Final = 16_000_000
_MAX_LINE_LENGTH: Final = 8 * MAX_PAYLOAD_BYTES  # escapes make a line longer than its payload
_VARIANTS: Final = 61
_GZIP_MAGIC: Final = b"\x1f\x8b"
_NOUNS: Final = (
    "account", "address", "balance", "charge", "coupon", "customer", "discount", "invoice",
    "order", "owner", "payment", "plan", "product", "refund", "shipment", "transfer",
)  # fmt: skip


@cache
def generate_payloads(size: int) -> list[str]:
    """Return JSON objects of ``size`` bytes, or 10 if that is more. Every run gets the same ones.

    Their mix of names, links, ids and times is about as hard to compress as GitHub's webhooks.
    """
    rng = random.Random(size)  # noqa: S311
    return [_generate_object(size, rng) for _ in range(_VARIANTS)]


def numbered_payload(head: str, number: int, size: int) -> bytes:
    """Return an object of ``size`` bytes that begins with the fields in ``head``."""
    start = f'{{{head}, "data": '
    data = generate_payloads(size - len(start) - 1)[number % _VARIANTS]
    return f"{start}{data}}}".encode()


def _generate_object(size: int, rng: random.Random) -> str:
    room = max(0, size - len('{"id": ""}'))
    fields = []
    for name, value in _generate_fields(rng):
        field = f', "{name}": {json.dumps(value)}'
        if len(field) > room:
            break
        fields.append(field)
        room -= len(field)
    return f'{{"id": "{rng.randbytes(room).hex()[:room]}"{"".join(fields)}}}'


def _generate_fields(rng: random.Random) -> Iterator[tuple[str, object]]:
    """Yield fields without end. No name repeats, since ``jsonb`` would keep only one."""
    site = f"https://api.example.com/v1/organizations/{rng.randbytes(4).hex()}"
    number = 0
    while True:
        number += 1
        noun, state = rng.sample(_NOUNS, 2)
        id_ = rng.randbytes(8).hex()
        url = f"{site}/{noun}s/{id_}"
        day = f"2026-{rng.randint(1, 12):02}-{rng.randint(1, 28):02}"
        record = {
            "id": id_,
            "amount": rng.randrange(100_000),
            "status": f"awaiting_{state}",
            "created_at": f"{day}T12:{rng.randrange(60):02}:{rng.randrange(60):02}Z",
        }
        if number.bit_count() == 1:  # real payloads repeat themselves more as they get longer
            record["token"] = base64.b64encode(rng.randbytes(48)).decode()
        yield f"{noun}_{number}", record
        for other in rng.sample(_NOUNS, 3):
            yield f"{other}s_url_{number}", f"{url}/{other}s"


class PayloadFileError(FencepostError):
    """A file of payloads cannot be used."""


def read_payloads(path: Path) -> list[str]:
    """Return the first 16 MB of a file's payloads, as JSON.

    Each line is a payload, or an event with ``event_type`` and ``payload``.
    """
    payloads = []
    size = 0
    for number, line in enumerate(_read_lines(path), 1):
        if not line.strip():
            continue
        try:
            payloads.append(_parse_line(line))
        except PayloadFileError as error:
            raise PayloadFileError(f"line {number} {error}") from None
        size += len(line)
        if size >= _MAX_FILE_BYTES:
            break
    if not payloads:
        raise PayloadFileError("the file has no payloads")
    return payloads


def _read_lines(path: Path) -> Iterator[str]:
    try:
        with path.open("rb") as file:
            data = gzip.GzipFile(fileobj=file) if file.peek(2).startswith(_GZIP_MAGIC) else file
            is_utf16 = data.peek(2).startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
            with io.TextIOWrapper(data, "utf-16" if is_utf16 else "utf-8-sig") as text:
                yield from iter(lambda: text.readline(_MAX_LINE_LENGTH), "")
    except UnicodeError:
        raise PayloadFileError("the file is neither UTF-8 text nor a gzip of it") from None
    except (OSError, EOFError, zlib.error) as error:
        raise PayloadFileError(f"the file cannot be read: {error}") from None


def _parse_line(line: str) -> str:
    too_large = f"has a payload of more than {MAX_PAYLOAD_BYTES:,} bytes"
    if len(line) == _MAX_LINE_LENGTH:
        raise PayloadFileError(too_large)
    try:
        value = json.loads(line)
        if isinstance(value, dict) and value.keys() >= {"event_type", "payload"}:
            value = value["payload"]
        payload = json.dumps(value, ensure_ascii=False, allow_nan=False)
        size = len(payload.encode())
    except ValueError, RecursionError:
        raise PayloadFileError("is not JSON; write one payload a line, as `jq -c` does") from None
    if size > MAX_PAYLOAD_BYTES:
        raise PayloadFileError(too_large)
    if r"\u0000" in payload.replace("\\\\", ""):
        raise PayloadFileError(r"has \u0000, which PostgreSQL's jsonb refuses")
    return payload
