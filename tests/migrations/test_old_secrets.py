"""What 0.8.0 stored in clear of URLs and OAuth2 clients is hidden after an upgrade."""

import re
from functools import partial

import psycopg
import pytest
from alembic import command

from fencepost.resources import resource_path
from fencepost.store.configuration.secrets import read_subscription_secrets
from fencepost.store.configuration.subscriptions import get_subscription
from fencepost.store.installation.migration import migrate
from fencepost.text import _COMMON_PATH_SEGMENTS, mask_url
from support.dumps import Dump
from support.host_app import run
from support.programs import PREVIOUS, command_as, of_release

TOKEN = "wqhzkrtbnvxplm"
STORED = """
    SELECT s::text FROM webhook_subscriptions s
    UNION ALL SELECT a::text FROM webhook_operator_actions a
    UNION ALL SELECT a::text FROM webhook_delivery_attempts a
"""
ADD_FAILURE = """
    INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, error_message, detail)
    SELECT delivery_id, max(seq) + 1, 'FAILED', %s, jsonb_build_object('url', %s::text)
      FROM webhook_delivery_attempts GROUP BY 1
"""


@pytest.mark.slow
def test_paths_and_parameters_leave_the_database_even_if_saved_during_the_upgrade(
    restored, environ, settings, monkeypatch, tmp_path
):
    chosen = Dump(PREVIOUS).record["settings"]
    url = restored(PREVIOUS)
    earlier = of_release(PREVIOUS, environ(url, **chosen)) | {"CLIENT_SECRET": "hush"}
    old = partial(command_as, earlier, tmp_path / "log")

    def add_and_edit(name):
        old("subscription", "add", name, f"https://a.example/hooks/{TOKEN}")
        old(
            "subscription", "edit", name, f"--url=https://a.example/{TOKEN}/in",
            f"--oauth2-token-url=https://b.example/{TOKEN}/token", "--oauth2-client-id=shop",
            "--oauth2-client-secret-env=CLIENT_SECRET", f"--oauth2-parameter=key={TOKEN}",
        )  # fmt: skip
        for location in (f"https://a.example/{TOKEN}/in", f"/{TOKEN}/", f"{TOKEN}/in"):
            message = f"302 Found to {location}, not followed"
            run(url, ADD_FAILURE, message, f"https://a.example/{TOKEN}")
        return run(url, "SELECT id FROM webhook_subscriptions WHERE name = %s", name)[0]

    ids = [add_and_edit("before")]
    with monkeypatch.context() as patch:
        upgrade = command.upgrade
        patch.setattr(command, "upgrade", lambda config, _: upgrade(config, "0144"))
        migrate(url)
    assert TOKEN not in str(run(url, "SELECT params FROM webhook_operator_actions"))
    ids.append(add_and_edit("meanwhile"))
    migrate(url)

    assert not re.search(f"{TOKEN}|/orders", str(run(url, STORED)))
    redirects = "SELECT error_message FROM webhook_delivery_attempts WHERE error_message ^@ '302'"
    assert set(run(url, redirects)) == {
        f"302 Found to {location}, not followed"
        for location in ("https://a.example/***/in", "/***/", "***/in")
    }
    with pytest.raises(psycopg.errors.InsufficientPrivilege, match="append-only"):
        run(url, "UPDATE webhook_delivery_attempts SET latency_ms = 1")
    keyring = settings(url, **chosen).endpoint_keyring()
    with psycopg.connect(url) as conn:
        for id_ in ids:
            sub = get_subscription(conn, id_)
            secrets = read_subscription_secrets(conn, keyring, id_)
            assert (sub.endpoint_masked, secrets.url) == (
                "https://a.example/***/in", f"https://a.example/{TOKEN}/in",
            )  # fmt: skip
            assert secrets.oauth2.parameters == (("key", TOKEN),)
            assert sub.oauth2 == secrets.oauth2.as_masked_json


@pytest.mark.slow
def test_a_token_that_made_portal_links_with_four_scopes_gets_the_scope_for_them(restored):
    url = restored(PREVIOUS)
    four = ["deliveries", "replays", "subscriptions", "tenants"]
    run(url, "UPDATE webhook_api_tokens SET scopes = %s WHERE name = 'admin'", four)
    migrate(url)
    scopes = run(url, "SELECT scopes FROM webhook_api_tokens WHERE name = 'admin'")
    assert scopes == [[*four, "portal-links"]]


def test_the_migration_masks_as_the_program_does(conn):
    conn.execute((resource_path("migrations") / "sql/0140_secrets.sql").read_bytes())
    paths = [f"/{word}/{word}x/x{word}/{word}" for word in _COMMON_PATH_SEGMENTS]
    for path in (*paths, "", "?***", "//a//in/", "/***/a?***", "/in?***", "/Hooks", "/v4"):
        url = f"https://[::1]:8443{path}"
        assert conn.execute("SELECT webhook_mask_path(%s)", (url,)).fetchone() == (mask_url(url),)
