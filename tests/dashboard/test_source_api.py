"""Listing, retrying and discarding a source's refused rows through ``/api/v1/sources``."""

from typing import get_args, get_type_hints

import pytest

from fencepost import shapes
from fencepost.relay.rows import RefusalCode
from fencepost.relay.sources import SourceState
from support.dashboard import Api
from support.relay import Application, Relaying


@pytest.fixture
def api(app, records):
    return Api(app.test_client(), {"admin": records.token("admin")})


@pytest.fixture
def refused(fresh_database, db_url, keyring, endpoint_keyring):
    """The ids of a source's refused rows, newest first. One has an invalid type."""
    with (
        fresh_database("template0") as url,
        Application(url) as app,
        Relaying(db_url, keyring, endpoint_keyring) as ours,
    ):
        ours.add(url)
        ids = [app.insert(event_type="a secret"), *(app.insert("{secret") for _ in range(4))]
        ours.drain(ours.relay())
        yield sorted(map(str, ids), reverse=True)


def test_refused_rows_come_in_pages_and_without_their_content(api, refused):
    first = api.get("/sources/billing/refused?limit=3")
    second = api.get(f"/sources/billing/refused?limit=3&after={first['next']}")
    assert [row["id"] for row in first["data"] + second["data"]] == refused
    assert second["next"] is None
    assert "secret" not in str([first, second])


@pytest.mark.parametrize(
    "body", [{}, {"ids": []}, {"all": False}, {"all": True, "code": "invalid"}]
)
def test_discard_with_an_empty_or_ambiguous_selection_gets_422(api, refused, body):
    api.post("/sources/billing/discard", json=body, status=422)
    assert api.get("/sources/billing")["refused"] == len(refused)


def test_refused_rows_are_selected_by_code_by_id_or_all(api, refused):
    assert len(api.get("/sources/billing/refused?code=invalid")["data"]) == 1
    api.get("/sources/billing/refused?code=bad", status=422)
    assert api.post("/sources/billing/discard", json={"code": "invalid"}) == {"count": 1}
    left = [row["id"] for row in api.get("/sources/billing/refused")["data"]]
    assert api.post("/sources/billing/discard", json={"ids": left[:1]}) == {"count": 1}
    api.post("/sources/billing/retry", json={"ids": left}, status=404)
    assert api.post("/sources/billing/retry", json={"all": True}) == {"count": len(refused) - 2}


def test_api_schema_has_every_refusal_code_and_source_state():
    codes, _ = get_args(shapes.RefusalCode)
    assert set(get_args(codes)) == set(RefusalCode)
    states = get_type_hints(shapes.Source)["state"]
    assert set(get_args(states)) == set(SourceState)
