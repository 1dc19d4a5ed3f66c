"""The link for somebody who was invited, or whose password was reset."""

from flask import url_for


def password_link_url(token: str) -> str:
    """Return a login link that goes on to ask for a password."""
    next_url = url_for("settings.choose_password")
    return url_for("session.login_link_page", token=token, next=next_url, _external=True)
