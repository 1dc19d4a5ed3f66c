"""The environment for other languages' tools, tuned for programs that run once and briefly."""

import os
import sys
from pathlib import Path

from psycopg.conninfo import conninfo_to_dict

_VENV = Path(sys.prefix)
_PLACES = (
    _VENV / "java/bin",
    os.environ["PATH"],
    _VENV / "bin",
    _VENV / "go/bin",
    "/usr/local/go/bin",
)

TOOLCHAINS = {
    "PATH": os.pathsep.join(map(str, _PLACES)),
    "CGO_ENABLED": "0",
    "GOCACHE": str(_VENV / "go-cache"),
    "GOFLAGS": "'-gcflags=all=-N -l -dwarf=false' -ldflags=-w",
    "GOGC": "400",
    "JAVA_TOOL_OPTIONS": os.environ.get("JAVA_TOOL_OPTIONS", "")
    + " -XX:TieredStopAtLevel=1 -XX:+UseSerialGC",
}


def rails_database(url):
    """Return an entry of ``config/database.yml``."""
    parts = conninfo_to_dict(url)
    names = {"database": parts.pop("dbname"), "username": parts.pop("user")}
    return {"adapter": "postgresql"} | names | parts | {"schema_search_path": "public,webhooks"}
