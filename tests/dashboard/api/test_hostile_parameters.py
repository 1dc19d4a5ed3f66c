"""Hostile query parameters are rejected by name or treated as text, in the API and on pages.

A token may also read pages, so one client requests both. The numbers are those of ``bad_inputs``.
"""

from urllib.parse import quote

import pytest
from psycopg import Connection

from support.dashboard import Api
from support.factories import make_deliveries, make_subscription

REFUSED: list[tuple[int, str, str]] = [
    *((73, "limit", text) for text in ("-1", "0", "1e9", "abc", "1000000", "٣", "1.5", "")),
    (74, "after", "x"),
    (74, "before", "AAAA.AAAA"),
    (74, "after", "x" * 2000),
    *((75, "sort", text) for text in ("id;drop table webhook_events", "password_hash", "sideways")),
    (76, "state", "XXX"),
    (76, "state", "Dlq"),
    (76, "code", "abc"),
    (76, "err", "any"),
    (77, "q", "x" * 10_000),
    (77, "q", "a\0b"),
    (77, "q", "\u202e"),
    *(
        (78, "from", text)
        for text in ("9999-99-99", "2026-02-30", "1700000000000000", "99999999999-01-01", "-1y")
    ),
]
EMPTY_IS_NONE = {("limit", "")}
"""A page's form sends fields that were left empty."""


@pytest.mark.bad_input(26, 73, 74, 75, 76, 77, 78)
@pytest.mark.parametrize(("row", "name", "text"), REFUSED)
def test_hostile_parameter_is_a_422_that_names_the_parameter(
    api: Api, request: pytest.FixtureRequest, row: int, name: str, text: str
) -> None:
    assert row in request.node.get_closest_marker("bad_input").args
    query = f"{name}={quote(text)}"
    assert api.get(f"/deliveries?{query}", status=422)["field"] == name
    headers = {"Authorization": f"Bearer {api.tokens['viewer']}"}
    path = "/subscriptions" if name == "sort" else "/deliveries"
    page = api.client.get(f"{path}?{query}", headers=headers)
    assert page.status_code == (200 if (name, text) in EMPTY_IS_NONE else 422)


@pytest.mark.bad_input(76, 78)
@pytest.mark.parametrize(
    ("query", "field"),
    [
        ("from=-1h&to=-2h", "from"), ("from=-1h&from=-2h", "from"), ("state[]=dlq", "state[]"),
        ("min_attempts=3&max_attempts=2", "min_attempts"), ("after=a&before=b", "before"),
    ],
)  # fmt: skip
def test_parameters_that_contradict_are_refused(api: Api, query: str, field: str) -> None:
    assert api.get(f"/deliveries?{query}", status=422)["field"] == field


@pytest.mark.bad_input(77)
def test_sql_metacharacters_in_a_search_are_matched_literally(api, fan_out):
    def search(text):
        return [each["event_id"] for each in api.get(f"/deliveries?q={quote(text)}")["data"]]

    api.subscribe(event_types=["searched.for"])
    events = {
        key: api.publish("searched.for", b"{}", headers={"Idempotency-Key": key})["id"]
        for key in ("a", "%", "_", "\\", "'", "%%", "';--")
    }
    fan_out()
    for key, event in events.items():
        assert search(key) == [event], key
    assert search("日本") == search("😀") == []


@pytest.mark.bad_input(79)
def test_malformed_and_unknown_ids_are_both_a_404(api: Api, owner: Connection[object]) -> None:
    (there,) = make_deliveries(owner, make_subscription(owner), 1)
    api.get(f"/deliveries/{there}")
    codes = {
        api.get(f"/deliveries/{quote(text)}", status=404)["code"]
        for text in (
            "x",
            "01a22de9-dad9-7ef9-8482-d27f8cea0835",
            f"{{{there}}}",
            there.hex,
            "' OR 1",
        )
    }
    assert codes == {"not_found"}
