"""A numbered list of the bad inputs that Fencepost handles. Run this file to list their tests.

A test's mark ``bad_input`` says which of them it tries.
"""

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
        2: "a Content-Length over the limit: 413, without reading the body",
        3: "a chunked body that exceeds the limit: 413, and the connection is closed",
        4: "a client that stalls before its body is complete: times out, nothing published",
        5: "a request with two conflicting lengths: 400",
        6: "a compressed body: 415",
        7: "a malformed content type: 415; a type other than JSON is accepted as bytes",
        8: "JSON that does not parse: 400",
        9: "NaN and infinities: 400",
        10: "a number too large for a float: accepted unchanged",
        11: "a number with thousands of digits: accepted unchanged",
        12: "arrays nested 65 or more levels deep: 400 immediately",
        13: "a duplicate key in an object: accepted unchanged",
        14: "an escaped NUL: accepted unchanged",
        15: "an escaped lone surrogate: accepted unchanged",
        16: "bytes that are not UTF-8: 400",
        17: "a byte order mark: 400",
        18: "JSON in UTF-16 or UTF-32: 400",
        19: "1.10, big integers, é, spaces, key order: the receiver gets the same bytes",
        20: "a scalar or null in place of an object: accepted",
        21: "an invalid or reserved event type: 422",
        22: "an invalid idempotency key: 422; the key is optional",
        23: "fifty concurrent requests with one idempotency key: one event, one id",
        24: "an idempotency key reused with another payload: 409",
        25: "an id chosen by the client: 422 in a batch; in a payload it is only data",
        26: "dates that do not exist: in a payload only data, in a filter 422",
        27: "a missing, truncated, doubled, huge or no longer valid token: the same 401",
        28: "a valid token without the role or the scope: 403",
        29: "a wrong HTTP method, even with an override header: 405",
        30: "dots, doubled slashes and parameters in a path: reach no other route",
        31: "one invalid line in a batch: its line number is reported, nothing published",
        32: "a producer that rolls back: no event",
        33: "the database is down: 503 with Retry-After, never a 2xx",
        # endpoint URLs
        34: "127.0.0.1 in short, decimal, octal and hexadecimal: refused",
        35: "the unspecified address, which is this machine: refused",
        36: "names of this machine: refused",
        37: "a numeric host with a trailing dot: refused",
        38: "loopback in IPv6, also as a mapped IPv4 address: refused",
        39: "IPv4 addresses embedded in deprecated IPv6 forms: refused",
        40: "IPv4 addresses behind NAT64, 6to4 and Teredo: refused",
        41: "IPv6 outside the global unicast range, and zone ids: refused",
        42: "every reserved IPv4 range: refused up to its bounds, allowed outside them",
        43: "cloud metadata addresses: refused, unless allowed individually",
        44: "a backslash before an @, with a private address after it: refused",
        45: "a backslash before an @, with a private address before it: refused",
        46: "percent signs in a host: refused",
        47: "a user name or password in a URL: refused",
        48: "an @ after a # or a ?: does not change the host; fragments are refused",
        49: "spaces, tabs, line ends and NULs anywhere: refused",
        50: "digits and letters that only look like ASCII: refused",
        51: "non-ASCII host names: refused, with their ASCII form if they have one",
        52: "URLs without a host: refused",
        53: "schemes other than http and https: refused",
        54: "invalid ports, ports of other services, and our own ports: refused",
        55: "host names and labels that are too long, empty or invalid: refused",
        56: "a URL of more than 2,048 characters: refused; escapes in its path are fine",
        57: "a line end within a path: refused",
        58: "a name with a public and a private address: not called at all",
        59: "a name that becomes private after it was saved: not called from then on",
        60: "a private name while a network is allowed: judged by its address alone",
        61: "our own dashboard, workers and database, and an event that loops back: refused",
        62: "thousands of subscriptions to one endpoint: only admins add them, and it is audited",
        63: "test events used as a port scanner: each is an ordinary delivery by a worker",
        # headers, secrets, event types, names
        64: "a header value with a newline, or leading or trailing space: refused",
        65: "a header's value with a NUL or another control character: refused",
        66: "a header's value that is not ASCII: refused",
        67: "an invalid header name: refused",
        68: "framing, signature and connection headers: refused",
        69: "too many headers, oversized headers, names that differ only in case: refused",
        70: "signing secrets that are too short, too long or not of their scheme: refused",
        71: "invalid or too many event type patterns: refused; matching time is bounded",
        72: "markup and direction marks in a name: refused, or shown as text",
        # parameters of pages and lists
        73: "a limit or a page that is no number, or too large: 422",
        74: "a cursor that was altered, or belongs to another list: 422",
        75: "an unsupported sort order: 422",
        76: "an unknown state, or a repeated parameter: 422",
        77: "wildcards, quotes, NULs or 10,000 characters in a search: taken literally, or 422",
        78: "a reversed time range, or times out of range: 422",
        79: "malformed or unknown ids: the same 404",
        80: "a redirect to another site after login: goes to the overview",
        81: "a redirect with a newline after login: goes to the overview",
        82: "a form without its CSRF token, or from another site: 403, nothing changed",
        83: "a change asked for by GET: 405",
        84: "a change that the role does not allow: 403 and audited; the last admin is kept",
        85: "a forged or expired session cookie, or a disabled user's: the login page",
        86: "password guessing, a huge password, look-alike user names: throttled",
        87: "markup in payloads and responses: shown as text, downloaded as binary",
        88: "a receiver's headers: shown as text, never sent to the browser",
        89: "formulas in a CSV cell: escaped, so that no spreadsheet runs them",
        90: "a bulk replay that is submitted twice, empty or outdated: runs at most once",
        91: "an untrusted Host header: refused; headers of untrusted proxies: ignored",
        92: "many open pages: starve neither other requests nor workers",
        # receivers' responses
        93: "any 2xx: delivered",
        94: "a 204 with a body: delivered, and the next response is parsed correctly",
        95: "a 2xx whose body is truncated: delivered",
        96: "a body that does not match its Content-Encoding: delivered, never decoded",
        97: "a small body that unpacks to gigabytes: never unpacked",
        98: "a body without end: 64 KiB of it are read",
        99: "headers that arrive a byte at a time: end at the deadline",
        100: "a body that arrives a byte at a time: ends at the deadline, delivered",
        101: "endless 1xx responses: the attempt ends",
        102: "1xx responses before the final response: the final status counts",
        103: "a final response long after a 1xx: not mistaken for the next request's",
        104: "101 Switching Protocols: a failure, and the connection is closed",
        105: "a redirect that would become a GET: a failure, not followed",
        106: "a redirect that would resend the payload: a failure, not followed",
        107: "a redirect with a body of 200 MB: not read",
        108: "a redirect with an invalid Location: a failure, like any redirect",
        109: "a 4xx about the event: dead-lettered, unless the subscription says otherwise",
        110: "a 410: the subscription is paused, and its waiting deliveries are held",
        111: "408, 425, 429 and 5xx: retried",
        112: "a Retry-After of any form: a minimum delay of at most a day, or ignored",
        113: "a 304, 600 or 999: a failure with that status",
        114: "an invalid status line: a bad response, retried",
        115: "outdated, sloppy or incomplete response headers: the status decides",
        116: "two conflicting lengths in a response: a bad response",
        117: "contradictory framing: the status decides, and the connection is closed",
        118: "NULs and any other bytes in headers, reason and body: stored and shown",
        119: "hundreds of headers, or a huge one: a bad response",
        120: "a response before the payload was read: counts",
        121: "a receiver that reads nothing: ends at the deadline",
        122: "a reused connection that closes during a request: a failure, never sent twice",
        123: "cookies: never sent back",
        124: "a 200 whose body reports an error: delivered",
    }
)
"""Each input, with how it is handled."""


def marked() -> Iterator[tuple[int, str]]:
    """Yield the number and the test's id for each ``bad_input`` mark."""
    for path in sorted(TESTS.rglob("test_*.py")):
        for node in ast.parse(path.read_text(encoding="utf-8")).body:
            if not isinstance(node, ast.FunctionDef):
                continue
            for mark in node.decorator_list:
                if isinstance(mark, ast.Call) and ast.unparse(mark.func).endswith(f".mark.{MARK}"):
                    test = f"{path.relative_to(TESTS.parent)}::{node.name}"
                    yield from ((ast.literal_eval(number), test) for number in mark.args)


def table() -> dict[int, list[str]]:
    """Return the tests of each bad input."""
    found: dict[int, list[str]] = {number: [] for number in BAD_INPUTS}
    for number, test in marked():
        found.setdefault(number, []).append(test)
    return found


if __name__ == "__main__":
    for each, tests in table().items():
        print(f"{each:>3}  {BAD_INPUTS[each]}")
        print("".join(f"       {test}\n" for test in tests), end="")
