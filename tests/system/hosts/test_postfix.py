"""E-mail through a real Postfix, which listens on loopback and relays nowhere."""

import shutil
import socket
import subprocess
import tempfile
from email import message_from_bytes, policy
from pathlib import Path

import pytest

from fencepost.operations.checks.sending import check_unsent_mail
from fencepost.store.configuration import tenants
from fencepost.store.sending.settlements import pause_after_410_gone
from fencepost.worker.worker import Worker
from support.commands import Commands
from support.factories import make_subscription
from support.ports import free_port
from support.waiting import eventually
from support.workers import WorkerThread

POSTFIX = shutil.which("postfix", path="/usr/sbin:/usr/bin") or "postfix"
MAIN = """
compatibility_level = 3.6
queue_directory = {home}/queue
data_directory = {home}/data
maillog_file = {home}/log
maillog_file_prefixes = {home}
myhostname = mail.shop.test
inet_interfaces = 127.0.0.1
inet_protocols = ipv4
mydestination =
alias_maps =
alias_database =
mynetworks = 192.0.2.1/32
default_transport = discard
relay_transport = discard
smtpd_peername_lookup = no
smtpd_error_sleep_time = 0
smtpd_helo_required = yes
smtpd_helo_restrictions = reject_invalid_helo_hostname, reject_non_fqdn_helo_hostname
smtpd_relay_restrictions = reject_unauth_destination
virtual_mailbox_domains = {domains}
virtual_mailbox_maps = inline:{{ops@acme.test=inbox/, me@shop.test=inbox/}}
virtual_mailbox_base = {home}/mail
virtual_uid_maps = static:65534
virtual_gid_maps = static:65534
"""
MASTER = """
127.0.0.1:{port} inet n - n - - smtpd
cleanup unix n - n - 0 cleanup
qmgr unix n - n 300 1 qmgr
rewrite unix - - n - - trivial-rewrite
bounce unix - - n - 0 bounce
defer unix - - n - 0 bounce
trace unix - - n - 0 bounce
proxymap unix - - n - - proxymap
anvil unix - - n - 1 anvil
discard unix - - n - - discard
virtual unix - n n - - virtual
postlog unix-dgram n - n - 1 postlogd
"""


class Postfix:
    def __init__(self, home):
        self.home, self.port = home, free_port()
        for name in ("etc", "queue", "data", "mail"):
            (home / name).mkdir()
        shutil.chown(home / "data", "postfix")
        shutil.chown(home / "mail", 65534)
        (home / "etc/master.cf").write_text(MASTER.format(port=self.port))

    def start(self, domains):
        (self.home / "etc/main.cf").write_text(MAIN.format(home=self.home, domains=domains))
        self._run("start")
        eventually(self._is_listening)

    def stop(self):
        self._run("stop")

    def _run(self, command):
        done = subprocess.run([POSTFIX, "-c", self.home / "etc", command], check=False)
        assert done.returncode == 0, (self.home / "log").read_text()

    def _is_listening(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def subjects(self):
        files = (self.home / "mail/inbox/new").glob("*")
        messages = (message_from_bytes(each.read_bytes(), policy=policy.default) for each in files)
        return sorted(message["Subject"] for message in messages)


@pytest.fixture
def postfix():
    with tempfile.TemporaryDirectory("-postfix") as folder:
        Path(folder).chmod(0o755)
        server = Postfix(Path(folder))
        server.start("shop.test")
        yield server
        server.stop()


def test_mail_rejected_by_postfix_is_sent_once_postfix_is_reconfigured(
    postfix, records, db_url, settings, environ
):
    db, fencepost = records.conn, Commands(environ, db_url)
    with db.transaction():
        tenants.create_tenant(db, "acme", {"contacts": ["ops@acme.test"]}, actor="test")
    pause_after_410_gone(db, [make_subscription(db, tenant="acme", name="erp")], worker_id="a")
    url = f"smtp://127.0.0.1:{postfix.port}?tls=off"
    with WorkerThread(Worker(settings(db_url, smtp_url=url, mail_from="hooks@shop.test"))):
        (finding,) = eventually(lambda: list(check_unsent_mail(db)))
        assert "554 5.7.1 <ops@acme.test>: Relay access denied" in finding.message
        assert "5.1.1" in fencepost.run("mail", "test", "nobody@shop.test", status=1).stderr

        postfix.stop()
        postfix.start("shop.test, acme.test")
        db.execute(
            "UPDATE webhook_mail SET next_attempt_at = now() + '1 hour' WHERE tenant = 'acme'"
        )  # as after many tries
        assert "has taken" in fencepost.run("mail", "test", "me@shop.test").stdout
        expected = ["This is a test message", "[acme] Your webhook endpoint erp was paused"]
        eventually(lambda: postfix.subjects() == expected)
    assert not list(check_unsent_mail(db))
