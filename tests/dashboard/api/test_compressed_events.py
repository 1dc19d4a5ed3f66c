"""Events that come by HTTP are compressed, and read back as they were published."""

from uuid import UUID

import pytest

from fencepost.dashboard.db.models import db
from fencepost.dashboard.server.group_commit import GroupCommitter
from fencepost.producer import NewEvent
from fencepost.store.access import identities
from fencepost.store.history.events import read_decrypted_payload
from fencepost.store.publishing.publish import HttpPublishRequest
from support.payloads import invoice, is_compressed
from support.waiting import eventually


@pytest.mark.parametrize("tenant", [None, "acme"])
def test_payload_published_through_flask_is_compressed(app, owner, records, api_settings, tenant):
    response = app.test_client().post(
        "/api/v1/events/a.b",
        data=invoice(),
        content_type="application/json",
        headers={"Authorization": f"Bearer {records.token('operator', tenant=tenant)}"},
    )
    id_ = UUID(response.json["id"])
    assert is_compressed(owner, id_)
    assert read_decrypted_payload(owner, api_settings.keyring(), id_) == invoice()


def test_payload_published_in_a_group_commit_is_compressed(app, owner, api_settings):
    with owner.transaction():
        token, _ = identities.create_token(owner, "shared", role="operator", actor="test")
    call = HttpPublishRequest(token.id, NewEvent("a.b", invoice()))
    with app.app_context():
        committer = GroupCommitter(app.extensions["fencepost"], db.engine)
    id_ = eventually(lambda: committer.publish([call])[0])
    committer.give_back_connection()
    assert is_compressed(owner, id_)
    assert read_decrypted_payload(owner, api_settings.keyring(), id_) == invoice()
