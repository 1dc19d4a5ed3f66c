"""An upgraded installation remembers the settings of which 0.8.0 left a trace."""

from datetime import timedelta

import pytest

from fencepost.worker.worker import Worker
from support.commands import Commands
from support.dumps import Dump, Tunnel
from support.host_app import as_login, run
from support.waiting import eventually
from support.workers import WorkerThread

pytestmark = pytest.mark.slow

AS_ITS_WORKERS_LEFT_IT = """
UPDATE webhook_retention SET keep = '365 days';
UPDATE webhook_publish_settings SET require_sealed = true;
DELETE FROM webhook_routes;
INSERT INTO webhook_routes (name, answered_at)
VALUES ('proxy', now()), ('internet', now() - interval '1 day');
DELETE FROM webhook_workers;
INSERT INTO webhook_workers
    (worker_id, node, version, transport, concurrency, revision, beat_at, sends_mail, conventions)
SELECT id, 'n', '0.8.0', 'native', 1, '0134', now() - age::interval, sends_mail, conventions::jsonb
  FROM (VALUES ('former', '2 days', false, '{"event_type_header": "X-Former"}'),
               ('usual', '5 s', true, '{"header_prefix": "X-Acme-", "user_agent": "Webhooks"}'),
               ('lacking', '0 s', false, '{}')) w(id, age, sends_mail, conventions)
"""


def test_the_first_programs_after_an_upgrade_may_lack_the_settings(restored, environ, settings):
    admin = as_login(url := restored("0.8.0"), "postgres")
    run(admin, AS_ITS_WORKERS_LEFT_IT)
    Commands(environ, url).run("migrate")
    Commands(environ, url).run("environment", "confirm", "--yes")
    assert run(admin, "SELECT require_sealed FROM webhook_publish_settings") == [True]
    assert run(admin, "SELECT jsonb_object_agg(name, value) FROM webhook_settings")[0] == {
        "retention_days": "365",
        "header_prefix": "X-Acme-",
        "outgoing_proxy": "set",
        "smtp_url": "set",
    }
    run(admin, "UPDATE webhook_retention SET keep = NULL, due_at = now()")
    with Tunnel() as tunnel, WorkerThread(Worker(settings(url, **Dump("0.8.0").settings(tunnel)))):
        kept = eventually(lambda: run(admin, "SELECT keep FROM webhook_retention")[0])
    assert kept == timedelta(days=365)
