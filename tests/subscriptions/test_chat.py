"""Responses of chat services are interpreted as each service documents them."""

import json
from datetime import timedelta

import pytest

from fencepost.models import AttemptResult
from fencepost.subscriptions import chat

DISCORD = "https://discord.com/api/webhooks/1/token"


@pytest.mark.parametrize(
    ("body", "is_failure"),
    [
        ({"ok": True, "error": ""}, False),
        ({"ok": True, "warning": "missing_charset", "message": {"text": "failed"}}, False),
        ({"success": True}, False),
        ({"success": False}, True),
        ({"result": "success", "msg": ""}, False),
        ({"result": "error", "msg": "no such channel"}, True),
        ({"error": None, "errors": []}, False),
        ({"error": {"code": "WorkflowTriggerIsNotEnabled"}}, True),
        ({"errcode": 0, "errmsg": "ok"}, False),
        ({"errcode": 93000, "errmsg": "invalid webhook url"}, True),
        ({"id": "1", "content": "failed", "author": {"username": "failed"}}, False),
        ("ok", False),
        (True, False),
        (False, True),
    ],
)
def test_only_top_level_json_fields_mark_a_response_as_failed(body, is_failure):
    assert chat.response_reports_failure(json.dumps(body).encode()) is is_failure


@pytest.mark.parametrize("body", [b"<html>Sign in", b"{" * 60_000, b"\xff"])
def test_unrecognised_response_body_is_a_failure(body):
    assert chat.response_reports_failure(body)


@pytest.mark.parametrize(
    ("url", "transform", "header", "body", "seconds"),
    [
        (DISCORD, None, "1850", b'{"retry_after": 1850}', 1.85),
        (DISCORD, "discord", "1850", b"", 1.85),
        (DISCORD, "discord", "2", b'{"retry_after": 1850}', 1.85),
        (DISCORD, "discord", "2", b'{"retry_after": 1.85}', 1.85),
        (DISCORD.replace("discord.", "ptb.discordapp."), None, "1850", b"", 1.85),
        (DISCORD.replace("api", "api/v6"), None, "1850", b"", 1.85),
        (DISCORD.replace("api", "api/v10"), None, "65", b'{"retry_after": 65}', 65),
        ("https://relay.test/hook", "discord", "1850", b'{"retry_after": 1850}', 1.85),
        (DISCORD, None, "9" * 400, b"", 86_400),
        (DISCORD, None, "3600", b"error code: 1015", None),  # Cloudflare's, in seconds
        (DISCORD, None, "soon", b'{"retry_after": NaN}', None),
        (DISCORD.replace("api", "api/v10"), None, "65", b"", None),
        ("https://notdiscord.com/api/webhooks/1/a", "slack", "30", b'{"retry_after": 30}', None),
    ],
)
def test_discord_retry_after_unit_depends_on_the_api_version(url, transform, header, body, seconds):
    reply = AttemptResult(429, headers=(("Retry-After", header),), body=body)
    assert chat.discord_retry_after(url, transform, reply) == (
        seconds and timedelta(seconds=seconds)
    )


@pytest.mark.parametrize(
    ("url", "added"),
    [
        (DISCORD, "?wait=true"),
        (f"{DISCORD}?thread_id=2", "&wait=true"),
        (f"{DISCORD}?wait=false", ""),
        ("https://relay.test/hook", ""),
    ],
)
def test_discord_url_gets_wait_true_unless_wait_is_set(url, added):
    assert chat.with_discord_wait_param(url) == url + added
