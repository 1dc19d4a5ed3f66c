"""Print the lowest allowed version of each dependency, as constraints for pip."""

import re
import sys
import tomllib
from pathlib import Path

project = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))["project"]
extras = project["optional-dependencies"]
for extra in ("server", "embedded", "kms"):
    for line in project["dependencies"] + extras[extra]:
        if ">=" in line:
            sys.stdout.write(re.sub(r"(\[.*\])?>=([\w.]+).*", r"==\2", line) + "\n")
