"""Runs the example application, which embeds the portal, beside the demo."""

import sys
from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

from psycopg import Connection

from fencepost.access.identities import PORTAL_LINKS_SCOPE
from fencepost.local.processes import ProcessSpec
from fencepost.resources import resource_path
from fencepost.store.access.identities import create_token, revoke_tokens_named

_API_TOKEN_NAME: Final = "demo-shop"  # noqa: S105 - a name


def create_shop_api_token(conn: Connection[Any], *, actor: str) -> str:
    """Create the example shop's API token, and revoke the token of the previous run."""
    revoke_tokens_named(conn, _API_TOKEN_NAME, actor=actor)
    life = timedelta(days=7)
    return create_token(
        conn, _API_TOKEN_NAME, role="admin", scopes=[PORTAL_LINKS_SCOPE], life=life, actor=actor
    )[1]


def shop_process_spec(environ: Mapping[str, str], port: int, log: Path | None) -> ProcessSpec:
    """Return the program that serves the example shop on a loopback port."""
    app = resource_path("examples/portal") / "shop.py"
    argv = [sys.executable, "-m", "flask", "--app", str(app), "run", "--port", str(port)]
    return ProcessSpec("shop", argv, environ, log)
