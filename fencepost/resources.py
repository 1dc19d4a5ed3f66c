"""Locates data files, which are inside the package in a wheel and beside it in a checkout."""

from pathlib import Path

_PACKAGE_PARENT_DIR = Path(__file__).resolve().parent.parent


def resource_path(name: str) -> Path:
    """Return the path of ``migrations``, ``templates``, ``static`` or another shipped folder."""
    for path in (_PACKAGE_PARENT_DIR / "fencepost" / name, _PACKAGE_PARENT_DIR / name):
        if path.is_dir():
            return path
    raise FileNotFoundError(f"this installation of Fencepost lacks its {name}/ folder")
