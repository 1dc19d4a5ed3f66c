"""Roles, token scopes and user names."""

import unicodedata
from typing import Final

from fencepost.text import check_single_line_text, escape_to_one_line

USER_ROLES: Final = ("viewer", "operator", "admin")
"""Each role includes the permissions of those before it."""

CUSTOMER_ROLE: Final = "customer"
"""The role of a token that may do only what the portal allows, for one tenant."""
CUSTOMER_SCOPES: Final = (
    "deliveries",
    "replays",
    "subscriptions",
    "event-types",
    "events",
    "listen",
)
TOKEN_ROLES: Final = (*USER_ROLES, CUSTOMER_ROLE)

PORTAL_LINKS_SCOPE: Final = "portal-links"
"""The scope of a token that makes portal links, and nothing else."""
TOKEN_SCOPES: Final = (
    "events", "deliveries", "replays", "discards", "subscriptions", "stats", "workers", "audit",
    "users", "tokens", "metrics", "tenants", "event-types", "listen", PORTAL_LINKS_SCOPE,
    "incidents", "mail", "sources", "holds",
)  # fmt: skip
"""The parts of the API that a token can be limited to. Most are a route's first path segment."""

MAX_NAME_LENGTH: Final = 64  # characters in a user or token name
MAX_PORTAL_DISPLAY_NAME_LENGTH: Final = (
    128  # characters in the user and tenant names of a portal link
)
MAX_TOKEN_LIFETIME_DAYS: Final = 3650
DEFAULT_PORTAL_LINK_TTL_SECONDS: Final = 3600
MAX_PORTAL_LINK_TTL_SECONDS: Final = 7 * 86400
SESSION_LIFETIME_SECONDS: Final = 12 * 3600


def check_user_name(name: object) -> str:
    """Validate a user name and return it as one NFKC-normalized line."""
    line = check_single_line_text(name, field="name", max_length=MAX_NAME_LENGTH)
    return check_single_line_text(
        unicodedata.normalize("NFKC", line), field="name", max_length=MAX_NAME_LENGTH
    )


def fit_display_name(name: str | None) -> str | None:
    """Return any name as one short line without control characters, or None if that is blank.

    An application's users choose these names, and none of them may cost a user the portal.
    """
    line = " ".join((name or "").split())
    controls = {ord(each): None for each in set(line) if escape_to_one_line(each) != each}
    line = line.translate(controls).strip()
    if len(line) > MAX_PORTAL_DISPLAY_NAME_LENGTH:
        return line[: MAX_PORTAL_DISPLAY_NAME_LENGTH - 1] + "…"
    return line or None


def normalize_user_name(name: str) -> str:
    """Normalize a name for comparison, so that look-alike names are the same account."""
    folded = unicodedata.normalize("NFKC", " ".join(name.split())).casefold()
    # Replace characters that PostgreSQL cannot store. No valid name contains them.
    storable = folded.replace("\0", "\N{REPLACEMENT CHARACTER}").encode(errors="replace").decode()
    return unicodedata.normalize("NFKC", storable)
