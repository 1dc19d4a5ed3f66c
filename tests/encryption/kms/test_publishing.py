"""Publishing over HTTP holds no connection while it waits for AWS KMS."""

from fencepost.dashboard import create_app
from fencepost.dashboard.db.models import db
from fencepost.encryption.kms import KmsClient
from support.dashboard import Api


def test_the_key_is_fetched_before_the_transaction(settings, db_url, records, monkeypatch):
    app, make, held = (
        create_app(settings(db_url, keys="aws-kms:alias/one")),
        KmsClient.generate_data_key,
        [],
    )
    with app.app_context():
        engine = db.engine
    monkeypatch.setattr(
        KmsClient, "generate_data_key", lambda *a: held.append(engine.pool.checkedout()) or make(*a)
    )
    try:
        Api(app.test_client(), {"admin": records.token("admin")}).publish("a.b", b"{}")
    finally:
        engine.dispose()
    assert held == [0]
