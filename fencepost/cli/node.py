"""``fencepost node``: grow one database into a fleet."""

from dataclasses import asdict, fields
from functools import partial

import click
import psycopg

from fencepost.cli.root import GroupWithExamples
from fencepost.cli.session import audit_actor_name, open_session
from fencepost.cli.terminal import (
    json_option,
    print_json,
    print_table,
    print_to_stderr,
    require_typed_confirmation,
    yes_option,
)
from fencepost.operations.fleet.membership import add_node, remove_node
from fencepost.operations.fleet.nodes import open_fleet_connections
from fencepost.settings import Settings
from fencepost.store.fleet import membership
from fencepost.store.fleet.nodes import NodeHealth, SelfReportedNodeStatus
from fencepost.text import format_duration


def _require_host_and_dbname(text: str) -> str:
    try:
        parameters = psycopg.conninfo.conninfo_to_dict(text)
    except psycopg.ProgrammingError:  # hide the error, whose message may quote a password
        parameters = {}
    if "dbname" not in parameters or not parameters.keys() & {"host", "hostaddr"}:
        raise click.BadParameter("must name a host and a database, as in postgresql://db2/app")
    return text


_url_option = partial(click.option, type=_require_host_and_dbname, metavar="URL")


@click.group("node", cls=GroupWithExamples)
def node_command() -> None:
    """Spread Fencepost over several databases.

    Each node is a database with a whole Fencepost and its own workers. The first one is the owner:
    it takes all edits, and the others get copies. See docs/guides/fleet.md.
    """


@node_command.command(
    "add",
    also="join",
    examples=(
        "fencepost node add b postgresql://db2/app",
        "fencepost node add b postgresql://db2/app --replication-url postgresql://copier@db1/app",
    ),
)
@click.argument("name")
@click.argument("url", type=_require_host_and_dbname)
@_url_option(
    "--replication-url",
    help="How the node's server connects to the owner. It stores this. By default as before, or"
    " as you do.",
)
@click.option(
    "--owner-name",
    metavar="NAME",
    help=f"Names the owner, the first time.  [default: {membership.DEFAULT_OWNER_NODE_NAME}]",
)
@_url_option("--address", help="Where programs reach the node, such as a pooler.")
@_url_option("--owner-address", help="Where programs reach the owner.")
def add(name: str, url: str, **options: str | None) -> None:
    """Add the migrated, empty database at URL as node NAME, or repair that node's copies.

    FENCEPOST_DATABASE_URL must be the owner, with an administrator's login: it names any right
    that is missing. The same login is used at URL, unless URL has its own. Safe to rerun.
    """
    settings = Settings.load(program="migrate")
    warnings = add_node(settings, name, url, actor=audit_actor_name(), **options)
    click.echo(
        f"Node {name} is in the fleet, and its copies are up to date."
        " If it has no workers yet, start some."
    )
    for warning in warnings:
        print_to_stderr(warning)


@node_command.command("list", examples=("fencepost node list", "fencepost node list --json"))
@json_option
def list_nodes(*, as_json: bool) -> None:
    """List the nodes and their state, from any of them.

    The exit status is 0 whatever their state. For a check that fails, use: fencepost doctor
    """
    with open_session() as db, open_fleet_connections(db.conn, db.settings, db.role) as connections:
        nodes = connections.read_health_of_each_node()
    if as_json:
        print_json([_node_as_json(one) for one in nodes])
    elif nodes:
        columns = ("node", "role", "address", "schema", "workers", "tenants", "last copied")
        print_table((*columns, "state"), [_node_table_row(one) for one in nodes])
    else:
        print_to_stderr("This database is not in a fleet; see: fencepost node add --help")
    for name, why in connections.away.items():
        print_to_stderr(f"Node {name} is away: {why}")


def _node_table_row(health: NodeHealth) -> tuple[object, ...]:
    node = health.node
    status = health.status
    role = "owner" if node.is_owner else "copy"
    identity_cells = node.name, role, node.address
    if status is None:
        return *identity_cells, None, None, None, None, health.problem_summary
    last_copied = (
        None if status.mark_age is None else f"{format_duration(status.mark_age * 1000)} ago"
    )
    tenants = f"{status.tenants} ({status.moves} moving)" if status.moves else status.tenants
    return (
        *identity_cells,
        status.revision,
        status.workers,
        tenants,
        last_copied,
        health.problem_summary,
    )


def _node_as_json(health: NodeHealth) -> dict[str, object]:
    unknown = dict.fromkeys(field.name for field in fields(SelfReportedNodeStatus))
    status = asdict(health.status) if health.status else unknown
    return {
        "name": health.node.name,
        "address": health.node.address,
        "is_owner": health.node.is_owner,
        **status,
        "slot": health.slot and asdict(health.slot),
        "problems": list(health.problems),
        "verdict": health.problem_summary,
    }


@node_command.command("remove", also="leave", examples=("fencepost node remove b",))
@click.argument("name")
@_url_option("--url", help="The node's server, if a pooler is in front.")
@click.option(
    "--lost",
    "is_lost",
    is_flag=True,
    help="The node will never return. Give up its deliveries, and put its tenants on the owner.",
)
@yes_option
def remove(name: str, url: str | None, *, is_lost: bool, yes: bool) -> None:
    """Remove a node that has no tenants and nothing left to send.

    It then refuses events. Its statistics, its audit log and its events without a tenant stay in
    its database. FENCEPOST_DATABASE_URL must be the owner, with the login that adds nodes.
    """

    def confirm() -> None:
        require_typed_confirmation("give up everything that is stored on it", name, yes=yes)

    settings = Settings.load(program="migrate")
    actor = audit_actor_name()
    tenants = remove_node(settings, name, url, actor=actor, is_lost=is_lost, confirm=confirm)
    click.echo(f"Node {name} has left. Stop its workers.")
    if tenants:
        print_to_stderr(
            f"Its tenants ({len(tenants):,}) now live on the owner, without their history."
        )
