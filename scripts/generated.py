"""Write the generated parts of the documents anew: diagrams and tables that the code has.

``--check`` writes nothing and exits 1 when they are not current.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

import figures
import reference

from fencepost import settings
from fencepost.dashboard import create_app
from fencepost.dashboard.access import as_markdown as access_as_markdown
from fencepost.deliveries import states
from fencepost.encryption.keyring import Keyring
from fencepost.receiver import Inbox
from fencepost.settings import Settings
from support import catalogue  # type: ignore[import-not-found]  # of tests/

ROOT: Final = Path(__file__).resolve().parent.parent


def _access() -> str:
    """Ask the application for its routes; it opens no connection, and the keys are for nothing."""
    environ = {
        "FENCEPOST_DATABASE_URL": "postgresql://nobody@localhost/nothing",
        "FENCEPOST_KEYS": Keyring.generate(),
        "FENCEPOST_ENDPOINT_KEYS": Keyring.generate(),
        "FENCEPOST_SECRET_KEY": Keyring.generate(),
    }
    return access_as_markdown(create_app(Settings.load(environ)))


PARTS: Final[Mapping[str, Mapping[str, Callable[[], str]]]] = {
    "README.md": {"figures": figures.quoted},
    "docs/access.md": {"access": _access},
    "docs/architecture.md": {
        "states": lambda: f"```mermaid\n{states.as_mermaid()}\n```",
        "causes": states.causes_as_markdown,
    },
    "docs/commands.md": {"commands": reference.commands},
    "docs/receiving.md": {"inbox": lambda: f"```sql\n{Inbox.ddl}\n```"},
    "docs/reference.md": {
        "settings": settings.as_markdown,
        "states": states.states_as_markdown,
        "metrics": reference.metrics,
    },
    "docs/scaling.md": {"sizes": figures.sizes},
    "docs/reliability.md": {"faults": catalogue.as_markdown},
}
"""By document: what stands between ``<!-- name -->`` and ``<!-- /name -->``."""


def rewritten(text: str, document: str) -> str:
    """Give ``text`` with each part of the document replaced by its source of today.

    Raises:
        ValueError: a part's markers are missing.
    """
    for name, source in PARTS[document].items():
        begin, end = f"<!-- {name} -->", f"<!-- /{name} -->"
        pattern = re.compile(f"(?<={re.escape(begin)}\n).*?(?={re.escape(end)})", re.DOTALL)
        part = f"\n{source()}\n\n"
        text, found = pattern.subn(part.replace("\\", r"\\"), text)
        if found != 1:
            raise ValueError(f"{document} has {found} places between {begin} and {end}, not one")
    return text


def main() -> int:
    """Rewrite the documents, or check them."""
    stale = 0
    for document in PARTS:
        path = ROOT / document
        text = path.read_text(encoding="utf-8")
        current = rewritten(text, document)
        stale += text != current
        if "--check" not in sys.argv[1:]:
            path.write_text(current, encoding="utf-8")
    return int("--check" in sys.argv[1:] and stale > 0)


if __name__ == "__main__":
    sys.exit(main())
