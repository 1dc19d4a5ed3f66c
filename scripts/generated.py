"""Regenerate docs/, migrations/schema/ and the snapshot of the public interface.

With ``--check``, write nothing and exit with 1 if any is out of date.
"""

import json
import logging
import re
import sys
from collections.abc import Callable, Iterable, Mapping
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import api_examples
import api_reference
import delivery_tables
import option_tables
import public_interface
import reference_tables as tables
import schema_files
from flask import g
from prometheus_client import Counter, Gauge
from prometheus_client.core import Metric

from fencepost.dashboard import create_app
from fencepost.dashboard.api.openapi import describe_api
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.db.models import db
from fencepost.dashboard.views.probes import MetricsCollector
from fencepost.local.postgres import ensure_database_running
from fencepost.operations.migrations import migrate_and_store_settings
from fencepost.receiver import Inbox
from fencepost.settings import Settings
from fencepost.store.rows import read_database_time
from fencepost.subscriptions.states import changes_as_markdown
from fencepost.worker import metrics as worker_metrics

ROOT: Final = Path(__file__).resolve().parent.parent


@cache
def _from_dashboard() -> tuple[list[Metric], dict[str, Any]]:
    """Return its metrics and its OpenAPI document. The metrics need a temporary database."""
    with (
        TemporaryDirectory(prefix="fencepost-") as home,
        ensure_database_running(Settings.load({"FENCEPOST_HOME": f"{home}/home"})) as config,
    ):
        migrate_and_store_settings(config)
        with (app := create_app(config)).test_request_context():
            g.now = read_database_time(current_request_connection())
            dashboard = list(MetricsCollector().collect())
            db.session.remove()
            db.engine.dispose()
    return dashboard, describe_api(app)


def _metrics() -> str:
    dashboard, _ = _from_dashboard()
    worker = [
        metric
        for collector in vars(worker_metrics).values()
        if isinstance(collector, Counter | Gauge)
        for metric in collector.collect()
    ]
    return f"{_metric_table('Dashboard', dashboard)}\n\n{_metric_table('Worker', worker)}"


def _source_metrics() -> str:
    return _metric_table("Dashboard", _from_dashboard()[0], of_sources=True)


def _metric_table(program: str, metrics: Iterable[Metric], *, of_sources: bool = False) -> str:
    lines = [f"| {program} metric | Meaning |", "|---|---|"]
    for metric in metrics:
        if tables.is_of_sources(metric.name) != of_sources:
            continue
        name = f"{metric.name}_total" if metric.type == "counter" else metric.name
        if labels := ", ".join(getattr(metric, "_labelnames", ())):
            name += f"{{{labels}}}"
        lines.append(f"| `{name}` | {metric.documentation} |")
    return "\n".join(lines)


PARTS: Final[Mapping[str, Mapping[str, Callable[[], str]]]] = {
    "docs/guides/receiving.md": {"inbox": lambda: f"```sql\n{Inbox.ddl}\n```"},
    "docs/reference/api/README.md": {"operations": api_reference.contents},
    "docs/reference/architecture.md": {
        "states": lambda: f"```mermaid\n{delivery_tables.as_mermaid()}\n```",
        "causes": delivery_tables.causes,
    },
    "docs/reference/commands.md": {"commands": tables.commands},
    "docs/reference/errors.md": {
        "states": delivery_tables.states,
        "dead": tables.dead_reasons,
        "codes": tables.codes,
    },
    "docs/reference/events.md": {"alerts": tables.alert_events, "notices": tables.notice_events},
    "docs/reference/health.md": {"reasons": delivery_tables.reasons},
    "docs/reference/limits.md": {"limits": tables.limits},
    "docs/reference/metrics.md": {"metrics": _metrics},
    "docs/reference/outbox.md": {
        "alerts": partial(tables.alert_events, of_sources=True),
        "metrics": _source_metrics,
    },
    "docs/reference/python.md": {"client": tables.client_methods},
    "docs/reference/settings.md": {"settings": option_tables.settings},
    "docs/reference/subscriptions.md": {
        "options": option_tables.options,
        "states": changes_as_markdown,
    },
}
"""For each document, what goes between ``<!-- name -->`` and ``<!-- /name -->``."""


def rewritten(text: str, document: str) -> str:
    """Return ``text`` with its generated parts brought up to date.

    Raises:
        ValueError: a part's markers are missing.
    """
    for name, source in PARTS[document].items():
        begin, end = f"<!-- {name} -->", f"<!-- /{name} -->"
        pattern = re.compile(f"(?<={re.escape(begin)}\n).*?(?={re.escape(end)})", re.DOTALL)
        part = f"\n{source()}\n\n"
        text, count = pattern.subn(part.replace("\\", r"\\"), text)
        if count != 1:
            raise ValueError(f"{document} needs one pair of {begin} and {end}, but has {count}")
    return text


def main() -> int:
    """Rewrite the documents, or check them."""
    is_check = "--check" in sys.argv[1:]
    # The schema comes first, because the databases of the other parts start from it.
    if not is_check:
        schema_files.write()
    elif schema_files.read() != schema_files.files():
        return 1
    api = _from_dashboard()[1]
    current = {ROOT / "docs/openapi.json": json.dumps(api, indent=1) + "\n"}
    current[api_examples.FILE] = api_examples.record()
    examples = json.loads(current[api_examples.FILE])
    for page, text in api_reference.pages(api, examples).items():
        current[ROOT / f"docs/reference/api/{page}.md"] = text
    current[public_interface.SNAPSHOT] = public_interface.render(api)
    for document in PARTS:
        path = ROOT / document
        current[path] = rewritten(path.read_text(encoding="utf-8"), document)
    stale = [p for p, text in current.items() if not p.exists() or p.read_text("utf-8") != text]
    if is_check:
        return int(bool(stale))
    for path in stale:
        path.write_text(current[path], encoding="utf-8")
    return 0


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # the examples raise alerts on purpose
    sys.exit(main())
