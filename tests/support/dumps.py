"""The databases that earlier releases have filled, from ``tests/releases``.

``support.make_dump`` makes them. Their endpoints' URLs are encrypted, and name a port that a test
cannot count on. So workers reach them through a ``Tunnel``, and no stored row has to be changed.
"""

import gzip
import json
import subprocess
from collections import Counter
from functools import cached_property

import psycopg
from psycopg import sql
from psycopg.conninfo import make_conninfo

from fencepost.encryption.keyring import Keyring
from fencepost.local.postgres import packaged_bin_dir
from fencepost.receiver import verify
from fencepost.store.relay.sources import host_port_and_database, url_encryption_context
from fencepost.store.roles import USUAL_ROLES
from support.host_app import as_login, run
from support.programs import RELEASES_FOLDER
from support.receiver import Answer, Receiver
from support.waiting import eventually

RELEASES = tuple(sorted(path.stem for path in RELEASES_FOLDER.glob("*[0-9].json")))
NODES = ("a", "b", "c")
"""The nodes of the stored fleet. The first is its owner."""


class Tunnel(Receiver):
    """A proxy that is itself the endpoint at the end of every tunnel, and accepts everything."""

    def record(self, received):
        return received if received.method == "CONNECT" else super().record(received)

    def answer(self, received):
        return Answer(200) if received.method == "CONNECT" else super().answer(received)

    def leave(self, received):
        if received.method != "CONNECT":
            super().leave(received)


class Dump:
    """A stored database, and in ``record`` what its producer and its receiver saw."""

    def __init__(self, name):
        self.name = name

    @cached_property
    def record(self):
        return json.loads((RELEASES_FOLDER / f"{self.name}.json").read_bytes())

    @property
    def keyring(self):
        return Keyring.parse(self.record["settings"]["keys"])

    @property
    def endpoint_keyring(self):
        return Keyring.parse(self.record["settings"]["endpoint_keys"])

    def restore(self, url):
        """Restore it into an empty database, given by the URL of Fencepost's login."""
        _restore(f"{self.name}.sql.gz", url)

    def restore_source(self, url, application_url):
        """Restore the application's database too, and point the source in ``url`` at it."""
        _restore(f"{self.name}-application.sql.gz", application_url)
        admin = as_login(url, "postgres")
        (id_,) = run(admin, "SELECT id FROM webhook_sources")
        context = url_encryption_context(id_)
        (stored,) = run(admin, "SELECT url_sealed FROM webhook_sources")
        assert b"/application" in self.endpoint_keyring.unseal_with_context(stored, context=context)
        sealed = self.endpoint_keyring.seal_with_context(application_url.encode(), context=context)
        update = "UPDATE webhook_sources SET url_sealed = %s, address = %s"
        run(admin, update, sealed, host_port_and_database(application_url))

    def settings(self, tunnel):
        """Return arguments for the fixtures ``environ`` and ``settings``."""
        return self.record["settings"] | {"outgoing_proxy": tunnel.url}

    def deliveries(self, *statuses):
        """Count the pairs of an event's and a subscription's id that have one of these statuses.

        A status is "arrived", "waiting", "dead", "stopped" behind a pause or a hold, or "missed"
        by a subscription that was off.
        """
        return Counter(
            (each["event"], each["subscription"])
            for each in self.record["deliveries"]
            if each["status"] in statuses
        )

    def arrived(self, tunnel):
        """Check each request, and count them as ``deliveries`` does. Notices are left out."""
        subscriptions = {each["url"]: each for each in self.record["subscriptions"]}
        found = Counter()
        for got in list(tunnel.requests):
            to = subscriptions[f"http://{got.header('host')}{got.target}"]
            verify(got.body, got.headers, to["secret"])
            assert {name: got.header(name) for name in to["headers"]} == to["headers"]
            if not got.header("fencepost-event-type").startswith("fencepost.endpoint."):
                id_ = got.header("webhook-id")
                assert got.body.decode() == self.record["events"][id_]["body"]
                found[id_, to["id"]] += 1
        return found


FLEET = Dump("0.8.0-fleet")
"""Its record also has each tenant's node, the node of each event, and portal sessions."""


def restore_fleet(server):
    """Restore the fleet of 0.8.0 as it was when its programs had stopped, and start replication.

    ``server`` needs ``wal_level = logical`` and must be the test's own, since it gets replication
    slots. Return the URLs of Fencepost's login for "a", "b", "c" and the source, "application".
    """
    urls = {name: _make_database(server, name) for name in (*NODES, "application")}
    for name in NODES:
        _restore(f"{FLEET.name}-{name}.sql.gz", urls[name])
        _move_addresses(server, name)
    FLEET.restore_source(urls[NODES[0]], urls["application"])
    for name in NODES[1:]:
        _resume_replication(server, name)
    return urls


def _make_database(server, name):
    run(server.superuser_url(), f"CREATE DATABASE {name} TEMPLATE template0 OWNER fencepost")
    return server.url().replace("/fencepost?", f"/{name}?")


def _restore(file, url):
    admin = as_login(url, "postgres")
    for role in set(USUAL_ROLES.all) - set(run(admin, "SELECT rolname FROM pg_roles")):
        run(admin, f"CREATE ROLE {role}; GRANT {role} TO fencepost WITH ADMIN OPTION")
    command = [
        packaged_bin_dir() / "psql",
        "--no-psqlrc",
        "--quiet",
        "--set=ON_ERROR_STOP=1",
        admin,
    ]
    dump = gzip.decompress((RELEASES_FOLDER / file).read_bytes())
    done = subprocess.run(command, input=dump, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr.decode()


def _move_addresses(server, node):
    with psycopg.connect(server.superuser_url(node)) as conn:
        conn.execute("SET session_replication_role = replica")  # a copy refuses other writers
        for name in NODES:
            address = make_conninfo(host=conn.info.host, dbname=name)
            conn.execute("UPDATE webhook_nodes SET address = %s WHERE name = %s", (address, name))


def _resume_replication(server, node):
    """A dump has no slots, and restores a node's subscription as disabled."""
    owner = server.superuser_url(NODES[0])
    with psycopg.connect(server.superuser_url(node), autocommit=True) as conn:
        ((name, slot),) = conn.execute(
            "SELECT subname, subslotname FROM pg_subscription s"
            " JOIN pg_database d ON d.oid = s.subdbid WHERE d.datname = current_database()"
        )
        run(owner, "SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", slot)
        for change in ("CONNECTION {1}", "ENABLE", "REFRESH PUBLICATION WITH (copy_data = false)"):
            statement = sql.SQL(f"ALTER SUBSCRIPTION {{0}} {change}")
            conn.execute(statement.format(sql.Identifier(name), owner))
    is_active = "SELECT active FROM pg_replication_slots WHERE slot_name = %s"
    eventually(lambda: run(owner, is_active, slot) == [True])
