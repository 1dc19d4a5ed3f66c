"""Subscriptions with forbidden URLs, unsafe headers or other hostile fields are rejected.

The numbers are those of ``bad_inputs``.
"""

import pytest

HOSTS = {
    34: "127.1 2130706433 0x7f000001 0x7f.1 0177.0.0.1 017700000001 127.000.000.001 1.1",
    35: "0 0.0.0.0 [::]",
    36: "localhost:8080 LOCALHOST:8080 a.localhost:8080 localhost.:8080 ip6-localhost ip6-loopback",
    37: "127.0.0.1. 10.0.0.1.",
    38: "[::1] [0:0:0:0:0:0:0:1] [::ffff:10.0.0.1] [::ffff:a00:1]",
    39: "[::127.0.0.1] [::7f00:1] [::ffff:0:127.0.0.1]",
    40: "[64:ff9b::7f00:1] [64:ff9b:1::a00:1] [2002:7f00:1::] [2001:0:7f00:1::1]",
    41: "[fe80::1%25eth0] [fe80::1%eth0] [fec0::1] [fc00::1] [ff02::1] [100::1] [100:0:0:1::1]"
    " [5f00::1] [3fff::1] [4000::1] [2001:db8::1]",
    42: "10.0.0.1 172.16.0.0 172.31.255.255 192.168.0.1 100.64.0.0 169.254.0.1 192.0.2.1 198.18.0.1"
    " 203.0.113.1 224.0.0.1 240.0.0.1 255.255.255.255",
    43: "169.254.169.254 [fd00:ec2::254] [fd20:ce::254] 100.100.100.200 192.0.0.192 168.63.129.16"
    " metadata.google.internal METADATA.google.internal metadata.goog",
    44: "a.com\\@127.0.0.1",
    45: "127.0.0.1\\@a.com",
    46: "%31%32%37.0.0.1 a%2ecom",
    47: "a.com@127.0.0.1 a.com:80@127.0.0.1:2222 u:p@a.com @a.com",
    50: "①②⑦.⓪.⓪.① ⓛⓞⓒⓐⓛⓗⓞⓢⓣ 127。0。0。1 ａ.com",  # noqa: RUF001 - look-alike characters
    51: "faß.de аpple.com xn-- xn--a",  # noqa: RUF001 - likewise
    54: "a.com:0 a.com:65536 a.com:-1 a.com: a.com:080 a.com:٨٠ a.com:22 a.com:25 a.com:6379"
    " a.com:5432 127.0.0.1:8080",
    55: f"{'a' * 64}.com {'.'.join(['a' * 60] * 5)} a..com .a.com -a.com a.com.. *",
}
URLS = {
    48: ["http://127.0.0.1:9009/#@a.com/", "https://a.com/#x", "http://10.0.0.1?@a.com/"],
    49: [" https://a.com/", "https://a.com/\t", "https://a.com/\n", "https:// a.com/"],
    52: ["", "https://", "https:///a.com/", "https:a.com", "//a.com/", "a.com", "http://:80/"],
    53: [
        "file:///etc/passwd", "gopher://a.com/", "ftp://a.com/", "javascript:alert(1)",
        "data:text/html,x", "http+unix://%2Frun%2Fx/", "ws://a.com/", "HTTPX://a.com/",
    ],
    56: ["https://a.com/" + "x" * 2040],
    57: ["https://a.com/a\r\nX-Evil: 1", "https://a.com/a\rb"],
}  # fmt: skip
VALUES = {
    64: ["a\r\nX-Evil: 1", "a\n", "\ra", " a", "a "],
    65: ["a\tb", "a\x7f", "\x1b[0m"],
    66: ["é", "日本", "a\u2028b"],
}
NAMES = {
    67: ["", "x y", "x:", "x\r\ny", "é", "x" * 65, "(x)"],
    68: [
        "Host", "content-length", "TRANSFER-ENCODING", "Connection", "Expect", "TE", "Trailer",
        "Upgrade", "Proxy-Authorization", "Content-Type", "Content-Encoding", "Accept-Encoding",
        "User-Agent", "Cookie", "Webhook-Signature", "webhook-id", "Fencepost-Token", "Forwarded",
        "X-Forwarded-For", "Keep-Alive",
    ],
}  # fmt: skip
FIELDS: list[tuple[int, str, object]] = [
    (69, "headers", {f"X-{number}": "a" for number in range(21)}),
    (69, "headers", {f"X-{number}": "a" * 1000 for number in range(5)}),
    (69, "headers", {"X-A": "1", "x-a": "2"}),
    (70, "secret", ""),
    (70, "secret", "whsec_"),
    (70, "secret", "whsec_not base64!"),
    (70, "secret", "whsec_" + "A" * 256),
    (70, "secret", 1),
    (71, "event_types", ["(a+)+$"]),
    (71, "event_types", ["a..b"]),
    (71, "event_types", [""]),
    (71, "event_types", ["a"] * 10_000),
    (71, "event_types", [f"a{number}" for number in range(201)]),
    (71, "event_types", "*"),
    (72, "name", "safe\u202egnp.exe"),
    (72, "name", "a\x00b"),
    (72, "name", "x" * 10_000),
    (72, "name", " "),
]
CASES: list[tuple[int, str, object]] = [
    *((row, "url", f"http://{host}/") for row, hosts in HOSTS.items() for host in hosts.split(" ")),
    *((row, "url", url) for row, urls in URLS.items() for url in urls),
    *((row, "headers", {"X-A": value}) for row, values in VALUES.items() for value in values),
    *((row, "headers", {name: "a"}) for row, names in NAMES.items() for name in names),
    *FIELDS,
]


@pytest.mark.bad_input(34, 35, 36, 37, 38, 39, 40, 41, 42, 43, 44, 45, 46, 47, 48, 49, 50, 51, 52)
@pytest.mark.bad_input(53, 54, 55, 56, 57, 64, 65, 66, 67, 68, 69, 70, 71, 72)
@pytest.mark.parametrize(("row", "field", "value"), CASES)
def test_hostile_field_is_a_422_that_names_the_field(api, owner, request, row, field, value):
    assert row in [
        number for mark in request.node.iter_markers("bad_input") for number in mark.args
    ]
    wanted = {"name": "a", "url": "http://127.0.0.1:9009/hook", field: value}
    problem = api.post("/subscriptions", json=wanted, status=422)
    assert problem["field"] == field
    assert owner.execute("SELECT name FROM webhook_subscriptions").fetchall() == []
