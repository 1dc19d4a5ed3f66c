"""A subscription's import ids are replicated to every node."""

from support.commands import Commands
from support.waiting import eventually


def test_reimport_through_another_node_updates_the_subscription(shared, environ, tenant):
    for node, version in ((shared.a, "old"), (shared.b, "new")):
        fencepost = Commands(environ, node.url)
        table = f"id,tenant,url,secret,events\n7,{tenant},https://{version}.example,{version},*"
        command = ("import", "csv", "-", "-o-", "--signature-scheme=github")
        fencepost.run("apply", "-f-", stdin=fencepost.run(*command, stdin=table).stdout)
    query = "SELECT import_ids, endpoint_origin FROM webhook_subscriptions WHERE tenant = %s"
    copied = [(["7"], "https://new.example")]
    eventually(lambda: shared.b.records.conn.execute(query, [tenant]).fetchall() == copied)
