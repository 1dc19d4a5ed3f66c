"""Every kind of bad input there is a promise about, by number; run this file for the table.

A test's mark ``bad_input`` says which of them it tries.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path
from types import MappingProxyType
from typing import Final

MARK: Final = "bad_input"
TESTS: Final = Path(__file__).resolve().parents[1]

BAD_INPUTS: Final = MappingProxyType(
    {
        # publishing
        1: "no body: 400",
        2: "a body that announces more than is allowed: 413, unread",
        3: "a body in chunks that grows beyond the limit: 413, and the connection ends",
        4: "a client that announces a body and falls silent: given up, nothing published",
        5: "a body of two lengths at once: 400",
        6: "a compressed body: 415",
        7: "a content type that is none: 415; one that is not JSON is taken as bytes",
        8: "JSON that does not parse: 400",
        9: "NaN and infinities: 400",
        10: "a number beyond every float: taken as it is written",
        11: "a number of thousands of digits: likewise",
        12: "arrays within arrays, 65 deep and more: 400 at once",
        13: "a name twice in one object: taken as it is written",
        14: "an escaped NUL: likewise",
        15: "half of a surrogate pair, escaped: likewise",
        16: "bytes that are not UTF-8: 400",
        17: "a byte order mark: 400",
        18: "JSON in UTF-16 or UTF-32: 400",
        19: "1.10, big integers, é, spaces, order of names: the receiver gets the same bytes",
        20: "a scalar or null in place of an object: taken",
        21: "an event type that is none, or ours: 422",
        22: "an idempotency key that is none: 422; without one all is well",
        23: "one key fifty times at once: one event, one id",
        24: "a key that another payload came with: 409",
        25: "an id chosen by the client: 422 in a batch; in a payload it is only data",
        26: "dates that do not exist: in a payload only data, in a filter 422",
        27: "no token, half a token, two, a megabyte, an ended one: 401, all alike",
        28: "a good token without the role or the scope: 403",
        29: "another method, also by an overriding header: 405",
        30: "dots, doubled slashes and parameters in a path: no way to anything else",
        31: "one bad line among many good ones: its number, and no event at all",
        32: "a producer that rolls back: no event",
        33: "no database: 503 and when to come back, never a 2xx",
        # endpoint URLs
        34: "127.0.0.1 in short, decimal, octal and hexadecimal: refused",
        35: "the unspecified address, which is this machine: refused",
        36: "names of this machine: refused",
        37: "a number with a dot behind it: refused",
        38: "loopback in IPv6, also as a mapped IPv4 address: refused",
        39: "IPv4 addresses in the forms that IPv6 had for them before: refused",
        40: "IPv4 addresses behind NAT64, 6to4 and Teredo: refused",
        41: "IPv6 outside of what is handed out for the world, and zones: refused",
        42: "every reserved range of IPv4: refused up to its borders, allowed beyond",
        43: "metadata services of clouds: refused, unless named alone",
        44: "a backslash before an @, read one way: refused",
        45: "a backslash before an @, read the other way: refused",
        46: "percent signs in a host: refused",
        47: "a user name or password in a URL: refused",
        48: "an @ behind a # or a ?: the host is what stands before it; no fragments",
        49: "spaces, tabs, line ends and NULs anywhere: refused",
        50: "digits and letters that only look like ASCII: refused",
        51: "names in other alphabets: refused with their ASCII form; broken ones altogether",
        52: "URLs without a host: refused",
        53: "schemes other than http and https: refused",
        54: "ports that are none, that belong to other services, or are our own: refused",
        55: "labels and names that are too long, empty or no names: refused",
        56: "a URL of more than 2,048 characters: refused; escapes in its path are fine",
        57: "a line end within a path: refused",
        58: "a name with a public and a private address: not called at all",
        59: "a name that becomes private after it was saved: not called from then on",
        60: "a private name while a network is allowed: judged by its address alone",
        61: "our own dashboard, workers and database, and an event that comes back: refused",
        62: "subscriptions of one endpoint by the thousand: admins alone add them, on record",
        63: "the test of an endpoint as a port scanner: it is an ordinary delivery by a worker",
        # headers, secrets, event types, names
        64: "a header's value with a line end or a space at its ends: refused",
        65: "a header's value with a NUL or another control character: refused",
        66: "a header's value that is not ASCII: refused",
        67: "a header's name that is none: refused",
        68: "headers that frame the message, sign it or speak of the connection: refused",
        69: "too many headers, too large ones, one twice in another case: refused",
        70: "signing secrets that are too short, too long or not of their scheme: refused",
        71: "event types that are no globs, or too many: refused; no pattern can run wild",
        72: "markup and direction marks in a name: refused, or shown as letters",
        # parameters of pages and lists
        73: "a limit or a page that is no number, or too large: 422",
        74: "a cursor that was altered, or is of another list: 422",
        75: "sorting by what is not offered: 422",
        76: "a state that there is not, a parameter given twice: 422",
        77: "wildcards, quotes, NULs and ten thousand characters to search for: letters, or 422",
        78: "a range that ends before it begins, moments out of this world: 422",
        79: "ids that are none, or nobody's: 404 alike",
        80: "a place to go to after the login that is on another site: the overview",
        81: "one with a line end in it: likewise",
        82: "a form without its token, or from another site: 403, nothing changed",
        83: "a change asked for by GET: 405",
        84: "a change beyond one's role: 403 and on record; the last admin stays one",
        85: "a cookie that is made up, ended, or of somebody shut out: the login",
        86: "guesses by the thousand, a megabyte of password, names that look alike: slowed down",
        87: "markup in payloads and answers: shown as text, handed out as a file of bytes",
        88: "a receiver's headers: shown as text, never sent to the browser",
        89: "formulas in a cell of a table: no spreadsheet runs them",
        90: "a bulk replay sent twice, of nothing, of what has changed since: once, or not at all",
        91: "another host's name, and headers of proxies that are not ours: refused, ignored",
        92: "many open pages: they leave room for requests, and workers alone",
        # answers of receivers
        93: "any 2xx: delivered",
        94: "a 204 with a body: delivered, and the next answer is read right",
        95: "a 2xx whose body breaks off: delivered",
        96: "a body that is not compressed as it says: delivered, never decoded",
        97: "a small body that unpacks to gigabytes: never unpacked",
        98: "a body without end: 64 KiB of it are read",
        99: "a head that drips: ends at the deadline",
        100: "a body that drips: ends at the deadline, delivered",
        101: "interim answers for ever: ends",
        102: "interim answers before the real one: the real one counts",
        103: "a real answer long after an interim one: is not taken for the next request's",
        104: "a change of protocol: a failure, and the connection ends",
        105: "a redirect that would become a GET: a failure, not followed",
        106: "a redirect that would take the payload along: likewise",
        107: "a redirect with a body of 200 MB: not read",
        108: "a redirect to where no URL leads: a failure like the others",
        109: "a 4xx: dead-lettered, unless the subscription says otherwise",
        110: "a 410: the subscription is paused, what waits is held",
        111: "408, 425, 429 and 5xx: tried again",
        112: "a Retry-After of any form: a floor of at most a day, or ignored",
        113: "a 304, 600 or 999: a failure with its number",
        114: "what is no status line: a bad response, tried again",
        115: "old, sloppy and incomplete heads: as their status says",
        116: "two lengths in an answer: a bad response",
        117: "framing that contradicts itself: as the status says, and the connection ends",
        118: "NULs and any other bytes in headers, reason and body: stored and shown",
        119: "hundreds of headers, or a huge one: a bad response",
        120: "an answer before the payload was read: counts",
        121: "a receiver that reads nothing: ends at the deadline",
        122: "a kept connection that dies under a request: a failure, never sent twice",
        123: "cookies: never sent back",
        124: "a 200 whose body speaks of an error: delivered",
    }
)
"""What comes in, and what becomes of it."""


def marked() -> Iterator[tuple[int, str]]:
    """Give the numbers that tests are marked with, and the tests."""
    for path in sorted(TESTS.rglob("test_*.py")):
        for node in ast.parse(path.read_text(encoding="utf-8")).body:
            if not isinstance(node, ast.FunctionDef):
                continue
            for mark in node.decorator_list:
                if isinstance(mark, ast.Call) and ast.unparse(mark.func).endswith(f".mark.{MARK}"):
                    test = f"{path.relative_to(TESTS.parent)}::{node.name}"
                    yield from ((ast.literal_eval(number), test) for number in mark.args)


def table() -> dict[int, list[str]]:
    """Give the tests of each bad input."""
    found: dict[int, list[str]] = {number: [] for number in BAD_INPUTS}
    for number, test in marked():
        found.setdefault(number, []).append(test)
    return found


if __name__ == "__main__":
    for each, tests in table().items():
        print(f"{each:>3}  {BAD_INPUTS[each]}")
        print("".join(f"       {test}\n" for test in tests), end="")
