"""Checks an outbox table as a whole. A finding stops the relay only if it cannot work safely."""

from collections.abc import Iterator, Sequence

from fencepost.relay.inspection.access import (
    check_anonymous_roles,
    check_policies,
    check_rights,
    role_name,
)
from fencepost.relay.inspection.columns import check_columns
from fencepost.relay.inspection.facts import (
    Finding,
    Hazard,
    Table,
    list_names,
)
from fencepost.text import quote_name, quote_text, requote


def check_table(table: Table) -> Iterator[Finding]:
    """Return all findings about a table."""
    if not table.holds_rows:
        effect = "rows may wait unseen behind it" if table.supports_delete else "allows no DELETE"
        yield Finding(
            f"fencepost_outbox is a view or a foreign table, and {effect}; relay the table itself",
            stops=not table.supports_delete,
        )
    yield from check_rights(table)
    yield from check_policies(table)
    yield from check_columns(table)
    for hazard in table.hazards:
        yield from _check_hazard(hazard, table.login)
    yield from check_anonymous_roles(table)


def describe_problem(findings: Sequence[Finding]) -> str:
    """Join the findings that stop the relay, with one script for all. Empty if there are none."""
    problems = [finding for finding in findings if finding.stops]
    message = "; ".join(problem.message for problem in problems)
    return str(Finding(message, "; ".join(problem.sql for problem in problems if problem.sql)))


def describe_other_schemas(schemas: Sequence[str]) -> str:
    """Return the warning about outbox tables that are not sources."""
    names = list_names([quote_name(schema) for schema in schemas])
    return (
        f"rows may wait in the fencepost_outbox of other schemas, which are not sources: {names};"
        " add each with `--schema`, or have producers insert into this one"
    )


def _check_hazard(hazard: Hazard, login: str) -> Iterator[Finding]:
    table = f"{quote_name(hazard.schema)}.{quote_name(hazard.table)}"
    name = quote_name(hazard.name)
    definition = requote(hazard.definition)
    not_relay = f"CURRENT_USER <> {quote_text(login)}::name"
    match hazard.kind:
        case "unlogged":
            message = f"{table} is unlogged, so a crash or a failover loses its rows"
            yield Finding(message, f"ALTER TABLE {table} SET LOGGED")
        case "cache":
            message = f"the sequence {name} caches ids, so rows can be late and out of order"
            yield Finding(message, f"ALTER SEQUENCE {quote_name(hazard.schema)}.{name} CACHE 1")
        case "cascade" | "reference":
            stops = hazard.kind == "cascade"
            effect = "would delete your rows with" if stops else "can prevent the removal of"
            message = f"the foreign key {name} {effect} relayed ones; make it ON DELETE SET NULL"
            yield Finding(message, stops=stops)
        case "grant":
            role = role_name(hazard.name)
            message = f"{role} has rights on the partition {table}, which bypass the table's own"
            yield Finding(message, f"REVOKE ALL ON {table} FROM {role}")
        case "deletes" | "updates":
            yield Finding(
                f"the publication {name} makes {hazard.kind} fail: {table} has no replica identity",
                f"ALTER TABLE {table} REPLICA IDENTITY FULL",
                stops=hazard.kind == "deletes",
            )
        case "rule":
            yield Finding(
                f"the rule {name} can keep the relay from removing rows; replace it with a trigger"
                f" that has `WHEN ({not_relay})`",
                stops=" ON DELETE TO " in definition and " RETURNING " not in definition,
            )
        case "trigger" if not_relay not in definition:
            head, _, rest = definition.partition(" FOR EACH ROW ")
            when, _, call = rest.partition("EXECUTE FUNCTION ")
            condition = f"{not_relay} {when.replace('WHEN', 'AND', 1)}".strip()
            yield Finding(
                f"the trigger {name} can keep the relay from removing rows; exempt the relay if it"
                " does, and if nothing else uses its login",
                f"BEGIN; DROP TRIGGER {name} ON {table};"
                f" {head} FOR EACH ROW WHEN ({condition}) EXECUTE FUNCTION {call}; COMMIT",
            )
        case _:
            pass
