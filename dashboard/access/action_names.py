"""Names a route's action as the audit log does, for a request that never reaches its view."""

import re
from collections.abc import Mapping
from typing import Any, Final

_IRREGULAR_SINGULARS: Final = {"deliveries": "delivery"}
_AUDIT_ACTION_NAME_OVERRIDES: Final = {
    "incident.discard_missing": "discard.start",
    "incident.send_missing": "replay.start",
    "mail.add": "mail.test",
    "mail.tests": "mail.test",
    "own_mail.add": "tenant.mail",
    "practice.subscription": "subscription.add",
    "replay.new": "replay.draft",
    "replay.redraft": "replay.draft",
    "subscription.backfill": "replay.draft",
    "tenant.stop_mail": "tenant.update",
}
_AUDIT_CREATE_VERBS: Final = {
    "events": "publish",
    "replays": "draft",
    "discards": "draft",
    "holds": "start",
    "tokens": "create",
    "tenants": "create",
}
_AUDIT_VERBS_BY_METHOD: Final = {"POST": "add", "PATCH": "update", "DELETE": "remove"}
_PATH_PARAMETER_PATTERN: Final = re.compile(r"<(any\(.*\):)?(?:\w+:)?(\w+)>")


def audit_action_name(method: str, rule: str, arguments: Mapping[str, Any]) -> str:
    """Derive a route's audit log action, such as ``subscription.rotate_secret``, from its rule."""
    path = rule.removeprefix("/api/v1").removeprefix("/settings")
    segments = []
    for segment in path.strip("/").split("/"):
        placeholder = _PATH_PARAMETER_PATTERN.fullmatch(segment)
        if placeholder is None:
            segments.append(segment)
        elif placeholder[1]:  # <any(...):name> holds a word of the action's name, not an id
            segments.append(str(arguments[placeholder[2]]))
    subject, *rest = segments
    if len(rest) > 1:  # the route acts on a sub-resource, as in payload.reveal
        return ".".join(rest)
    noun = _IRREGULAR_SINGULARS.get(subject, subject.removesuffix("s"))
    verb = rest[0] if rest else _AUDIT_VERBS_BY_METHOD[method]
    if not rest and method == "POST":
        verb = _AUDIT_CREATE_VERBS.get(subject, verb)
    name = f"{noun}.{verb}".replace("-", "_")
    return _AUDIT_ACTION_NAME_OVERRIDES.get(name, name)
