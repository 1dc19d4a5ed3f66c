"""The import contract tells an interface's writes from its reads."""

import pytest
import write_contract

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def find_writes():
    writers = write_contract.find_writers()
    return lambda source: write_contract.find_writes("fencepost.cli.new", source, writers)


@pytest.mark.parametrize(
    "source",
    [
        "from fencepost.store.configuration import tenants; tenants.pause_tenant(conn)",
        "from fencepost.store.history.events import erase_event as erase; partial(erase)",
        "import fencepost.store.history.old_records as old; old.delete_old(conn)",
        "from fencepost.store.installation import uninstall; uninstall.drop_installed_objects()",
        "from fencepost.demo.live import LiveDemo; LiveDemo(url)",
        "conn.execute('DELETE FROM webhook_users')",
        "QUERY = f'UPDATE {table} SET name = 1'",
        "_SQL = load('history/audit.sql'); conn.execute(_SQL.write_audit_entry)",
        "from fencepost.publish import publish_event_batch; publish_event_batch(conn, [])",
        "from fencepost.store.installation import grants; grants.restore_grants(conn, [])",
        "from sqlalchemy import update; db.session.execute(update(User))",
        "_SQL = load('history/audit.sql'); _SQL.write_audit_entry.format()",
        "db.session.add(user)",
        "with ctx.audited_transaction('user.add'): pass",
    ],
)
def test_a_write_in_an_interface_is_found(find_writes, source):
    assert len(find_writes(source)) == 1


def test_reading_from_a_module_that_also_writes_is_allowed(find_writes):
    assert not find_writes("from fencepost.store.history import events; events.get_event(conn)")
