"""Validation, normalisation and masking of endpoint URLs."""

from ipaddress import ip_network
from urllib.parse import urlsplit

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from fencepost.errors import InvalidInputError
from fencepost.subscriptions.egress import EndpointEgressRules
from fencepost.subscriptions.urls import (
    ValidatedUrl,
    check_url,
    resolve_ip_or_loopback_name,
    stands_for_url,
)
from fencepost.text import mask_url, mask_url_path

LOOPBACK = (ip_network("127.0.0.0/8"),)


def check(url: object, **options: object) -> ValidatedUrl:
    return check_url(url, EndpointEgressRules(**{"allow_http": True, **options}))  # type: ignore[arg-type]


def refused(url: object, **options: object) -> str:
    with pytest.raises(InvalidInputError) as caught:
        check(url, **options)
    assert caught.value.field == "url"
    return str(caught.value)


def test_url_is_parsed_into_scheme_host_port_and_origin() -> None:
    endpoint = check("https://hooks.example.com/in/orders")
    assert endpoint == ValidatedUrl(
        url="https://hooks.example.com/in/orders",
        scheme="https",
        host="hooks.example.com",
        port=443,
        origin="https://hooks.example.com",
        masked="https://hooks.example.com/in/***",
    )


@pytest.mark.parametrize(
    ("url", "origin"),
    [
        ("HTTPS://Example.COM", "https://example.com"),
        ("https://example.com:443/x", "https://example.com"),
        ("http://example.com:80/x", "http://example.com"),
        ("https://example.com:80/x", "https://example.com:80"),
        ("https://example.com:8443/x?y", "https://example.com:8443"),
        ("https://[2606:4700::1111]:8443/", "https://[2606:4700::1111]:8443"),
        ("https://1.1.1.1/", "https://1.1.1.1"),
        ("http://receiver:8080/hook", "http://receiver:8080"),
        ("https://a-1.b.example/", "https://a-1.b.example"),
        ("https://r3---sn-x.example.com/", "https://r3---sn-x.example.com"),
        ("https://xn--fa-hia.de/", "https://xn--fa-hia.de"),
        ("https://1a.example/", "https://1a.example"),
        ("http://my_service:8000/", "http://my_service:8000"),
        ("http://app-web_1/", "http://app-web_1"),
        ("http://_http._tcp.web.internal/", "http://_http._tcp.web.internal"),
        ("http://web.shop.svc.cluster.local.:8080/", "http://web.shop.svc.cluster.local:8080"),
        ("https://example.com./x", "https://example.com"),
        ("https://xn--i-7iq.example/", "https://xn--i-7iq.example"),
    ],
)
def test_ordinary_urls_are_accepted(url: str, origin: str) -> None:
    assert check(url).origin == origin


@pytest.mark.bad_input(34, 35, 36, 37, 38, 39, 40, 41, 44, 45, 46, 47, 50, 55)
@pytest.mark.parametrize(
    "host",
    [
        "127.1",
        "2130706433",
        "0x7f000001",
        "0x7f.1",
        "0177.0.0.1",
        "017700000001",
        "127.000.000.001",
        "127.0.0.0x1",
        "1.1",
        "1.1.1.1.1",
        "256.1.1.1",
        "0",
        "0.0.0.0",  # noqa: S104 - nothing is bound to it
        "[::]",
        "localhost",
        "LOCALHOST",
        "localhost.",
        "foo.localhost",
        "ip6-localhost",
        "localhost.localdomain",
        "127.0.0.1",
        "127.0.0.1.",
        "[::1]",
        "[::ffff:127.0.0.1]",
        "[::ffff:7f00:1]",
        "[0:0:0:0:0:ffff:7f00:1]",
        "[::127.0.0.1]",
        "[::ffff:0:127.0.0.1]",
        "[64:ff9b::7f00:1]",
        "[2002:7f00:1::]",
        "[fe80::1]",
        "[fe80::1%25eth0]",
        "[fe80::1%eth0]",
        "[1.1.1.1]",
        "[v1.x]",
        "[]",
        "::1",
        "10.0.0.1",
        "192.168.1.1",
        "169.254.169.254",
        "168.63.129.16",
        "100.100.100.200",
        "metadata.google.internal",
        "%31%32%37.0.0.1",
        "example%2ecom",
        "a.com\\@127.0.0.1",
        "127.0.0.1\\@a.com",
        "a.com@127.0.0.1",
        "a.com:80@127.0.0.1:2222",
        "u:p@a.com",
        "@a.com",
        "a..com",
        ".a.com",
        "a.com..",
        ".",
        "metadata.google.internal.",
        "-a.com",
        "a-.com",
        "a*b.com",
        "a,b.com",
        "a" * 64 + ".com",
        ".".join(["a" * 63] * 4),
        "xn--",
        "xn--a",
        "xn--a-.com",
        "faß.de",
        "аpple.com",  # noqa: RUF001 - a Cyrillic a
        "①②⑦.⓪.⓪.①",
        "ⓛⓞⓒⓐⓛⓗⓞⓢⓣ",
        "127。0。0。1",
        "",
    ],
)
def test_internal_obfuscated_or_malformed_hosts_are_rejected(host: str) -> None:
    refused(f"http://{host}/")
    refused(f"http://{host}:8080/hook")


@pytest.mark.parametrize(
    "url",
    [
        "",
        None,
        1,
        b"https://example.com/",
        [],
        "http:///127.0.0.1/",
        "http:127.0.0.1/",
        "http:/127.0.0.1",
        "//example.com/",
        "/hook",
        "example.com",
        "example.com:8080/hook",
        "http://",
        "http://?",
        "http://@/",
        "http://:80/",
        "file:///etc/passwd",
        "file://example.com/etc/passwd",
        "gopher://example.com/",
        "ftp://example.com/",
        "javascript:alert(1)",
        "data:text/plain,x",
        "http+unix://x/",
        "HTTP:",
        "https://example.com/#frag",
        "https://example.com/#",
        "http://127.0.0.1#@a.com/",
        "http://127.0.0.1?@a.com/",
        "https://example.com\\x",
        " https://example.com/",
        "https://example.com/ ",
        "https://example.com/\t",
        "https://example.com/a b",
        "https://example.com/\r\nX: y",
        "https://exa\nmple.com/",
        "https://example.com/\x00",
        "https://example.com/\x7f",
        "https:// example.com/",
        "https://example.com/é",
        "https://example.com/" + "a" * 2029,
        "https://example.com/" + '"' * 700,  # percent-encoded it is longer than allowed
    ],
)
def test_malformed_or_non_http_urls_are_rejected(url: object) -> None:
    refused(url)


@pytest.mark.parametrize(
    "port", ["0", "00", "080", "65536", "99999", "123456", "-1", "", "٨٠", "8a"]
)
def test_ports_outside_1_to_65535_are_refused(port: str) -> None:
    refused(f"http://example.com:{port}/")


@pytest.mark.bad_input(54)
@pytest.mark.parametrize("port", [1, 22, 25, 2375, 2379, 5432, 6379, 9200, 11211, 27017])
def test_ports_of_other_services_are_refused(port: int) -> None:
    assert f"port {port}" in refused(f"https://example.com:{port}/")


@pytest.mark.parametrize("port", [80, 443, 3000, 5000, 5431, 8000, 8080, 8443, 32768, 65535])
def test_ordinary_ports_are_accepted(port: int) -> None:
    assert check(f"https://example.com:{port}/").port == port


@pytest.mark.slow
def test_every_ephemeral_port_is_accepted() -> None:
    for port in range(32768, 65536):
        check(f"http://127.0.0.1:{port}/", allow_networks=LOOPBACK)


def test_plain_http_needs_the_setting() -> None:
    assert check_url("https://example.com/", EndpointEgressRules()).scheme == "https"
    assert "FENCEPOST_ALLOW_HTTP" in refused("http://example.com/", allow_http=False)
    assert "FENCEPOST_ALLOW_HTTP" in refused("HTTP://example.com/", allow_http=False)


def test_internal_address_needs_an_allowed_network_and_the_error_says_so() -> None:
    assert check("http://127.0.0.1:9000/", allow_networks=LOOPBACK).host == "127.0.0.1"
    assert check("http://localhost:9000/", allow_networks=LOOPBACK).host == "localhost"
    check("http://[::ffff:127.0.0.1]/", allow_networks=LOOPBACK)
    refused("http://[::1]:9000/", allow_networks=LOOPBACK)
    refused("http://ip6-localhost:9000/", allow_networks=LOOPBACK)
    refused("http://10.0.0.1/", allow_networks=LOOPBACK)
    refused("http://127.1/", allow_networks=LOOPBACK)
    assert "FENCEPOST_ALLOW_NETWORKS" in refused("http://127.0.0.1:9000/")


@pytest.mark.bad_input(51)
def test_error_for_a_non_ascii_url_suggests_the_ascii_form() -> None:
    assert "xn--fa-hia.de" in refused("https://faß.de/hook")
    assert "percent-encode" in refused("https://example.com/größe")


@pytest.mark.parametrize(
    "secret", ["https://user:hunter2@example.com/", "https://example.com:0/hunter2?hunter2"]
)
def test_a_refusal_does_not_repeat_the_url(secret: str) -> None:
    assert "hunter2" not in refused(secret)


def test_url_is_normalised() -> None:
    endpoint = check('HTTPS://Example.com/a/../b/%7e%0d%0a"{x}?q=%zz')
    assert endpoint.url == "https://example.com/b/%7E%0D%0A%22%7Bx%7D?q=%25zz"
    assert check("https://example.com").url == "https://example.com"


@pytest.mark.parametrize(
    ("url", "masked"),
    [
        ("https://example.com/", "https://example.com/"),
        ("https://example.com", "https://example.com"),
        ("https://example.com/api/v1/webhooks/", "https://example.com/api/v1/webhooks/"),
        ("https://example.com/v1/hooks/order-service", "https://example.com/v1/hooks/***"),
        (
            "https://example.com/hooks/catch/1234567/3bq9xkz/",
            "https://example.com/hooks/catch/***/***/",
        ),
        ("https://example.com/wqhzkrtbnvxplm", "https://example.com/***"),
        ("https://example.com/x/Hooks/hooks-a", "https://example.com/***/***/***"),
        ("https://example.com/hook?token=abc", "https://example.com/hook?***"),
        ("https://example.com/hook?", "https://example.com/hook?***"),
        (
            "https://hooks.slack.example/services/T00000000/B00000000/XxXxXxXxXxXxXxXx",
            "https://hooks.slack.example/services/***/***/***",
        ),
        (
            "https://example.com/0190c5a0-7b6c-7000-8000-000000000000/in",
            "https://example.com/***/in",
        ),
        ("https://example.com/abcdefghijklmnopqrstuvwxyz", "https://example.com/***"),
        ("https://example.com/k%3Dv", "https://example.com/***"),
        ("https://example.com/key=v", "https://example.com/***"),
    ],
)
def test_queries_and_all_segments_but_common_words_are_masked(url: str, masked: str) -> None:
    assert check(url).masked == masked


def test_a_url_does_not_show_in_a_traceback_or_log_by_repr() -> None:
    assert "s3cretToken99" not in repr(check("https://example.com/s3cretToken99"))


@given(st.text())
@example("https://[")
@example("https://[::1")
@example("https://a:b:c/")
@example("\ud800")
@example("https://\ud800.com/")
def test_arbitrary_url_raises_only_invalid_input_error(text: str) -> None:
    for url in (text, f"https://{text}", f"https://example.com/{text}", f"http://[{text}]/"):
        try:
            check(url)
        except InvalidInputError as error:
            assert error.field == "url"  # noqa: PT017 - anything else raised fails the test


@given(
    st.text(st.characters(codec="ascii", exclude_characters="#\\", min_codepoint=33)).map(
        lambda text: text.replace("\x7f", "")
    )
)
def test_url_normalisation_is_idempotent(text: str) -> None:
    try:
        first = check(f"https://example.com/{text}")
    except InvalidInputError:
        return
    second = check(first.url)
    assert second == first
    assert urlsplit(first.url).hostname == "example.com"


@pytest.mark.parametrize(
    ("host", "addresses"),
    [
        ("127.0.0.1", ["127.0.0.1"]),
        ("::FFFF:1.1.1.1", ["1.1.1.1"]),
        ("2606:4700:0::1111", ["2606:4700::1111"]),
        ("localhost", ["127.0.0.1", "::1"]),
        ("localhost.", ["127.0.0.1", "::1"]),
        ("a.localhost", ["127.0.0.1", "::1"]),
        ("ip6-localhost", ["::1"]),
        ("example.com", []),
        ("127.1", []),
    ],
)
def test_ip_literals_and_loopback_names_resolve_without_dns(
    host: str, addresses: list[str]
) -> None:
    assert list(resolve_ip_or_loopback_name(host, EndpointEgressRules())) == addresses


def test_localhost_resolves_only_to_allowed_loopback_addresses() -> None:
    for network, address in (("127.0.0.0/8", "127.0.0.1"), ("::1/128", "::1")):
        rules = EndpointEgressRules(allow_http=True, allow_networks=(ip_network(network),))
        assert resolve_ip_or_loopback_name("localhost", rules) == (address,)
        assert check_url("http://localhost:9000/", rules).host == "localhost"


def test_masking_keeps_the_number_of_segments() -> None:
    assert mask_url_path("//in//0123456789/") == "//in//***/"


@pytest.mark.parametrize(
    ("url", "masked"),
    [
        ("https://example.com/hooks/T0KEN123456?key=s#x", "https://example.com/hooks/***?***"),
        ("https://dana:s3cret@example.com:8443/", "https://example.com:8443/"),
        ("/hooks/T0KEN123456", "/hooks/***"),
        ("//example.com//in//0123456789", "//example.com//in//***"),
        ("?key=s", "?***"),
        ("dana:s3cret@example.com", "dana:***"),
        ("", ""),
    ],
)
def test_mask_url_hides_credentials_and_tokens_in_unvalidated_urls(url: str, masked: str) -> None:
    assert mask_url(url) == masked


@pytest.mark.parametrize(
    ("text", "is_same"),
    [
        ("https://example.com:443/orders/T0ken?key=a/b", True),
        ("https://example.com/***/***?***", True),
        ("https://example.com:443/orders/***?***", True),
        ("https://example.com/refunds/***?***", False),
        ("https://example.com/***/***", False),
        ("https://example.com/***?***", False),
        ("https://example.com/***/***/***", False),
        ("https://example.org/***/***?***", False),
        ("https://***/***/***?***", False),
        ("/***", False),
        (None, False),
    ],
)
def test_a_masked_url_stands_only_for_one_that_agrees_with_what_it_shows(text, is_same):
    assert stands_for_url(text, "https://example.com:443/orders/T0ken?key=a/b") is is_same
