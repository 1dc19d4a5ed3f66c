"""The environment for other languages' tools, tuned for programs that run once and briefly."""

import os
import sys
from pathlib import Path

_VENV = Path(sys.prefix)
_PLACES = (os.environ["PATH"], _VENV / "bin", _VENV / "go/bin", "/usr/local/go/bin")

TOOLCHAINS = {
    "PATH": os.pathsep.join(map(str, _PLACES)),
    "CGO_ENABLED": "0",
    "GOCACHE": str(_VENV / "go-cache"),
    "GOFLAGS": "'-gcflags=all=-N -l -dwarf=false' -ldflags=-w",
    "GOGC": "400",
    "JAVA_TOOL_OPTIONS": os.environ.get("JAVA_TOOL_OPTIONS", "")
    + " -XX:TieredStopAtLevel=1 -XX:+UseSerialGC",
}
