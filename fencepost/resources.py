"""Locates data files, which are inside the package in a wheel and beside it in a checkout."""

from pathlib import Path

_ROOT = Path(__file__).resolve().parent.parent


def resource(name: str) -> Path:
    """Return the path of ``migrations``, ``templates``, ``static`` or another shipped folder."""
    for path in (_ROOT / "fencepost" / name, _ROOT / name):
        if path.is_dir():
            return path
    raise FileNotFoundError(f"this installation of Fencepost lacks its {name}/ folder")
