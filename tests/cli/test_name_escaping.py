"""Unusual names are escaped in messages, and quoted correctly in suggested SQL and commands."""

import subprocess

import pytest
from psycopg import sql

from fencepost.cli.terminal import print_to_stderr
from fencepost.text import quote_for_shell, quote_name
from support.commands import findings

NAMES = ("two  spaces", 'it\'s "$HOME" `a` \\', "red\x1b[31m\r\n\u202eé", "user")


@pytest.mark.slow
def test_uninstall_escapes_the_name_of_a_view(fencepost, records):
    view = sql.Identifier("my  \x1b[31mview")
    records.conn.execute(sql.SQL("CREATE VIEW {} AS SELECT id FROM webhook_events").format(view))
    assert r"my  \u001b[31mview" in fencepost.run("uninstall", "--yes", status=1).stderr


def test_usage_errors_and_warnings_are_escaped(fencepost, capsys):
    assert r"\u001b" in fencepost.run("subscription", "add", "a", "@\x1b[31m", status=2).stderr
    print_to_stderr("a\x07\rb\nc")
    assert capsys.readouterr().err == "a\\u0007\\rb\nc\n"


@pytest.mark.parametrize("name", NAMES)
def test_postgresql_and_a_shell_read_a_quoted_name_back(conn, name):
    assert (quote_name(name) + quote_for_shell(name)).isprintable()
    assert conn.execute(f"SELECT 1 AS {quote_name(name)}").description[0].name == name
    command = ["/bin/bash", "-c", f"printf %s {quote_for_shell(name)}"]
    assert subprocess.check_output(command).decode() == name


@pytest.mark.slow
def test_the_doctors_sql_works_for_any_role(fencepost, records):
    role = quote_name("".join(NAMES))
    records.conn.execute(f"CREATE ROLE {role}; GRANT SELECT ON webhook_events TO {role}")
    try:
        (line,) = (line for line in findings(fencepost) if "REVOKE" in line)
        assert line.isprintable()
        records.conn.execute(line[line.index("REVOKE") :])
    finally:
        records.conn.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")
