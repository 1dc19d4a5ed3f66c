"""The daily partitions of 0.4.0's trail are merged into one table, and can be read meanwhile."""

from datetime import timedelta

import psycopg
import pytest
from alembic import command

from fencepost.errors import SchemaError
from fencepost.store.installation.migration import migrate
from support.host_app import as_login, run

pytestmark = [pytest.mark.slow, pytest.mark.versions]

TRAIL = "SELECT a::text FROM webhook_delivery_attempts a ORDER BY delivery_id, seq"
DAYS = "SELECT inhrelid FROM pg_inherits"


def test_the_trail_is_whole_while_its_days_are_merged(restored, monkeypatch):
    url = restored("0.4.0")
    admin = as_login(url, "postgres")
    with monkeypatch.context() as patch:
        upgrade = command.upgrade
        patch.setattr(command, "upgrade", lambda config, _: upgrade(config, "0146"))
        migrate(url)
    trail = run(admin, TRAIL)

    run(admin, "CREATE PUBLICATION warehouse FOR TABLE webhook_delivery_attempts")
    with pytest.raises(SchemaError, match="your publication warehouse"):
        migrate(url)
    run(admin, "DROP PUBLICATION warehouse")

    with psycopg.connect(admin) as retention:
        retention.execute("SELECT FROM webhook_deliveries FOR UPDATE")
        with pytest.raises(SchemaError, match="blocking the migration"):
            migrate(url, patience=timedelta(seconds=1))
    assert run(admin, DAYS)
    assert not run(admin, "SELECT partrelid FROM pg_partitioned_table")
    assert run(admin, TRAIL) == trail

    migrate(url)

    assert not run(admin, DAYS)
    assert run(admin, TRAIL) == trail
    with pytest.raises(psycopg.errors.InsufficientPrivilege, match="append-only"):
        run(admin, "DELETE FROM webhook_delivery_attempts")
