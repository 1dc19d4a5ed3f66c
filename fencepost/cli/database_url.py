"""``fencepost database-url``: print the URL that an application connects to for publishing."""

from urllib.parse import quote, urlencode

import click
from psycopg.conninfo import conninfo_to_dict

from fencepost.cli.root import CommandWithExamples
from fencepost.cli.session import require_embedded_db_exists
from fencepost.cli.terminal import print_to_stderr
from fencepost.local.postgres import EmbeddedServer
from fencepost.settings import Settings
from fencepost.text import bracket_if_ipv6


@click.command(
    "database-url",
    cls=CommandWithExamples,
    examples=(
        'psql "$(fencepost database-url)"',
        'DATABASE_URL="$(fencepost database-url --jdbc)" java Publish.java',
    ),
)
@click.option("--jdbc", is_flag=True, help="Write it as Java's driver takes it.")
def database_url_command(*, jdbc: bool) -> None:
    """Print the URL of the database, with its password.

    The embedded database listens on 127.0.0.1 while a command such as `fencepost up` uses it. Only
    you can read its password.
    """
    settings = Settings.load(program="command")
    require_embedded_db_exists(settings)
    if (url := settings.database_url) is None:
        with EmbeddedServer(settings.home, listens=True) as server:
            url = server.tcp_url()
        if not server.was_running:
            print_to_stderr("The database is not running; start it with: fencepost up")
    click.echo(_to_jdbc_url(url) if jdbc else url)


def _to_jdbc_url(url: str) -> str:
    parts = {name: str(value) for name, value in conninfo_to_dict(url).items()}
    host = parts.get("host", "/")
    if host.startswith("/") or "," in host:
        raise click.ClickException("--jdbc needs a database with one host and a TCP port")
    address = f"{bracket_if_ipv6(host)}:{parts.get('port', 5432)}"
    query: dict[str, str] = {
        name: parts[name]
        for name in ("user", "password", "sslmode", "sslrootcert")
        if name in parts
    }
    return f"jdbc:postgresql://{address}/{quote(parts.get('dbname', ''))}?{urlencode(query)}"
