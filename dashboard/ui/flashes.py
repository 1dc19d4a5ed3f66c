"""Warnings that the next page shows once."""

from flask import flash


def flash_warning(message: str, *, tenant: str | None) -> None:
    """Show a warning to this tenant, or with None to a user who is bound to no tenant.

    It is kept in a cookie that all of a browser's portal tabs share.
    """
    flash(message, category=f"for {tenant or ''}")
