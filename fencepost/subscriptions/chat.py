"""Incoming webhooks of Slack, Microsoft Teams and Discord: request bodies and responses."""

import json
import re
from contextlib import suppress
from datetime import timedelta
from types import MappingProxyType
from typing import Final
from urllib.parse import parse_qs, urlsplit

from fencepost.deliveries.retry import MAX_RETRY_AFTER, get_response_header
from fencepost.models import AttemptResult

# Each template escapes the payload, so that the payload cannot break out of its code block, mention
# anybody or become a link.
BODY_TEMPLATES: Final = MappingProxyType(
    {
        "slack": r"""{
  "text": "`" + event.type + "`\n```"
    + toJson(payload).replace("`", "\\u0060").truncate(2800)
        .replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
    + "```",
  "unfurl_links": false
}""",
        "teams": r"""{
  "type": "message",
  "attachments": [{
    "contentType": "application/vnd.microsoft.card.adaptive",
    "content": {
      "type": "AdaptiveCard",
      "version": "1.2",
      "body": [
        {"type": "RichTextBlock", "inlines": [
          {"type": "TextRun", "text": event.type, "weight": "Bolder"}]},
        {"type": "RichTextBlock", "inlines": [
          {"type": "TextRun", "text": toJson(payload).truncate(5000), "fontType": "Monospace"}]}
      ]
    }
  }]
}""",
        "discord": r"""{
  "content": "`" + event.type + "`\n```json\n"
    + toJson(payload).replace("`", "\\u0060").truncate(1800)
    + "\n```",
  "allowed_mentions": {"parse": []}
}""",
    }
)

_SUCCESS_RESPONSE_BODIES: Final = frozenset({"", "1", "ok", "accepted", "success", "true"})
_JSON_FAILURE_STATUSES: Final = frozenset({"error", "fail", "failed", "failure"})
_DISCORD_URL_PATTERN: Final = re.compile(r"https://([a-z]+\.)?discord(app)?\.com/api/")
_DISCORD_API_VERSION_PATTERN: Final = re.compile(r"/api/v([0-9]{1,3})/")
# From this version on, Discord's API gives retry delays in seconds. Its default version is 6.
_DISCORD_SECONDS_SINCE_VERSION: Final = 8


def resolve_transform_expression(transform: str) -> str:
    """Return the expression for a subscription's ``transform``, which may name a template."""
    return BODY_TEMPLATES.get(transform, transform)


def response_reports_failure(body: bytes) -> bool:
    """Return whether a chat service's 2xx response reports a failure.

    For a success Slack says ``ok``, Teams ``1`` or nothing, and Discord nothing or the message.
    Slack's Web API has ``ok`` in an object. Services that take Slack's format have ``success``
    (Rocket.Chat), ``result`` (Zulip) or the like.
    """
    parsed_body = _parse_json_or_text(body)
    if not isinstance(parsed_body, dict):
        return str(parsed_body).strip().lower() not in _SUCCESS_RESPONSE_BODIES
    for name in ("ok", "success"):
        if isinstance(parsed_body.get(name), bool):
            return not parsed_body[name]
    statuses = {str(parsed_body.get(name)).lower() for name in ("status", "state", "result")}
    has_error_field = any(map(parsed_body.get, ("error", "errors", "errcode")))
    return has_error_field or bool(statuses & _JSON_FAILURE_STATUSES)


def with_discord_wait_param(url: str) -> str:
    """Add ``wait=true`` to a Discord URL, so that Discord reports a message it fails to save."""
    query = urlsplit(url).query
    if not _DISCORD_URL_PATTERN.match(url) or "wait" in parse_qs(query):
        return url
    return f"{url}&wait=true" if query else f"{url.removesuffix('?')}?wait=true"


def discord_retry_after(url: str, transform: str | None, reply: AttemptResult) -> timedelta | None:
    """Return how long Discord asks to wait, or None to use the standard ``Retry-After``.

    Old API versions give milliseconds, in both the body and the header. A response with any other
    body comes from Cloudflare, in front of Discord.
    """
    if transform != "discord" and not _DISCORD_URL_PATTERN.match(url):
        return None
    version = _DISCORD_API_VERSION_PATTERN.search(url)
    is_old_api = version is None or int(version[1]) < _DISCORD_SECONDS_SINCE_VERSION
    parsed_body = _parse_json_or_text(reply.body)
    wait = parsed_body.get("retry_after") if isinstance(parsed_body, dict) else None
    if is_old_api and not reply.body:
        wait = _parse_json_or_text((get_response_header(reply, "retry-after") or "").encode())
    if not isinstance(wait, int | float) or not wait >= 0:
        return None
    units_per_second = 1000 if is_old_api and isinstance(wait, int) else 1
    capped_wait = min(wait, MAX_RETRY_AFTER.total_seconds() * units_per_second)
    return timedelta(seconds=capped_wait / units_per_second)


def _parse_json_or_text(body: bytes) -> object:
    """Return a body's JSON value, or else its text."""
    with suppress(ValueError, RecursionError):
        return json.loads(body)
    return body.decode(errors="replace")
