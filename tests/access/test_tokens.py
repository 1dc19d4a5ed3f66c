"""API tokens: authentication, expiry, revocation and scopes."""

from datetime import timedelta
from typing import Any
from uuid import uuid4

import pytest
from psycopg import Connection

from fencepost.errors import InvalidInputError, NotFoundError
from fencepost.store.access import identities
from fencepost.store.history.audit import list_actions
from support.factories import ACTOR, wait

pytestmark = pytest.mark.usefixtures("dashboards_rights")


def test_only_the_exact_token_text_authenticates_and_is_never_stored(db: Connection[Any]) -> None:
    made, text = identities.create_token(db, "ci", role="operator", actor=ACTOR)
    assert len(text) == len("fp_") + 32 + 1 + 43
    found = identities.authenticate_token(db, text)
    assert found is not None
    assert (found.id, found.name, found.role) == (made.id, "ci", "operator")
    assert text[-43:] not in str(db.execute("SELECT * FROM webhook_api_tokens").fetchall())
    assert text[-43:] not in str(list_actions(db).rows)
    other, _ = identities.create_token(db, "other", role="viewer", actor=ACTOR)
    for wrong in (
        "", "fp_", text[:-1], text + "x", text.upper(), f"fp_{other.id.hex}_{text[-43:]}",
        "Bearer " + text, text.replace("_", "-"), "fp_" + "0" * 32 + "_" + "A" * 43, "\0" * 79,
    ):  # fmt: skip
        assert identities.authenticate_token(db, wrong) is None, wrong


def test_an_expired_or_revoked_token_does_not_authenticate(db: Connection[Any]) -> None:
    made, text = identities.create_token(
        db, "ci", role="viewer", life=timedelta(days=1), actor=ACTOR
    )
    assert made.expires_at is not None
    wait(db, 86_400 + 1)
    assert identities.authenticate_token(db, text) is None
    forever, text = identities.create_token(db, "ci", role="viewer", actor=ACTOR)
    assert identities.revoke_token(db, forever.id, actor=ACTOR).revoked_at is not None
    assert identities.authenticate_token(db, text) is None
    for unknown in (forever.id, uuid4()):
        with pytest.raises(NotFoundError):
            identities.revoke_token(db, unknown, actor=ACTOR)
    assert [one.id for one in identities.list_tokens(db)] == [forever.id, made.id]


def test_last_used_at_is_updated_at_most_once_a_minute(db: Connection[Any]) -> None:
    _, text = identities.create_token(db, "ci", role="viewer", actor=ACTOR)

    def used() -> object:
        identities.authenticate_token(db, text)
        return identities.list_tokens(db)[0].last_used_at

    first = used()
    assert first is not None
    assert used() == first
    wait(db, 61)
    assert used() != first


@pytest.mark.parametrize(
    ("field", "fields"),
    [
        ("name", {"name": ""}),
        ("role", {"role": "root"}),
        ("scopes", {"scopes": []}),
        ("scopes", {"scopes": ["events", "everything"]}),
        ("life", {"life": timedelta(0)}),
        ("life", {"life": timedelta(days=4000)}),
    ],
)
def test_creating_a_token_with_an_invalid_field_is_rejected(
    db: Connection[Any], field: str, fields: dict[str, Any]
) -> None:
    wanted: dict[str, Any] = {"name": "ci", "role": "viewer", "actor": ACTOR, **fields}
    with pytest.raises(InvalidInputError) as caught:
        identities.create_token(db, wanted.pop("name"), **wanted)
    assert caught.value.field == field


def test_token_scopes_are_deduplicated_stored_and_audited(db: Connection[Any]) -> None:
    wanted = ["metrics", "events", "events"]
    _, text = identities.create_token(db, "shop", role="operator", scopes=wanted, actor=ACTOR)
    found = identities.authenticate_token(db, text)
    assert found is not None
    assert found.scopes == ["events", "metrics"]
    (logged,) = list_actions(db).rows
    assert logged.params == {"name": "shop", "role": "operator", "scopes": ["events", "metrics"]}
