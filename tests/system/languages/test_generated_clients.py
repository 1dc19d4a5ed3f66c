"""Clients generated from the OpenAPI document, with default options, work against the API."""

import os

import pytest

from fencepost.store.access.identities import create_token
from fencepost.store.history.events import read_decrypted_payload
from support import ROOT
from support.dashboard import start, stop
from support.ports import free_port

GENERATOR = "org.openapitools:openapi-generator-cli:7.27.0"
GO_GENERATOR = "github.com/oapi-codegen/oapi-codegen/v2/cmd/oapi-codegen"
DOCUMENT = ROOT / "docs" / "openapi.json"


def typescript(run, copy_of, url):
    folder = copy_of("tests/system/languages/node")
    run("npx", "openapi-typescript", f"{url}/openapi.json", "-o", "schema.d.ts", cwd=folder)
    strict = ("--strict", "--module", "nodenext", "--noEmit", "--skipLibCheck")
    run("npx", "tsc", *strict, "client.ts", cwd=folder)
    return folder, ("node", "client.ts")


def go(run, copy_of, _url):
    folder = copy_of("tests/system/languages/go")
    # `go tool` ignores GOFLAGS, and would compile the standard library once more.
    code = run("go", "run", GO_GENERATOR, "-package", "api", DOCUMENT, cwd=folder)
    (folder / "api").mkdir()
    (folder / "api" / "api.go").write_text(code)
    run("go", "build", "-o", "client", cwd=folder)
    return folder, ("./client",)


def java(run, copy_of, _url):
    folder, maven = copy_of("tests/system/languages/java"), ("mvn", "--quiet", "--batch-mode")
    run(*maven, "dependency:copy", f"-Dartifact={GENERATOR}", "-DoutputDirectory=.", cwd=folder)
    (jar,) = folder.glob("*.jar")
    run("java", "-jar", jar, "generate", "-g", "java", "-i", DOCUMENT, "-o", "api", cwd=folder)
    run(*maven, "compile", "dependency:copy-dependencies", cwd=folder / "api")
    classes = os.pathsep.join(("api/target/classes", "api/target/dependency/*"))
    return folder, ("java", "-cp", classes, "Main.java")


@pytest.fixture
def url(environ, db_url, tmp_path):
    address = f"127.0.0.1:{free_port()}"
    process = start(environ(db_url, bind=address), tmp_path / "log", f"http://{address}")
    yield f"http://{address}"
    stop(process)


@pytest.mark.parametrize("generate", [typescript, go, java])
def test_generated_client_can_create_update_publish_paginate_and_replay(
    generate, run, copy_of, url, records, keyring
):
    folder, client = generate(run, copy_of, url)
    failing = records.subscription("failing", tenant="acme").id
    records.dead(failing, 5)
    with records.conn.transaction():
        _, token = create_token(records.conn, "ci", role="admin", life=None, actor="dana")

    said = run(*client, url, token, failing, cwd=folder)

    assert said.splitlines() == ["listed 5", "refused invalid url", "replaying 4"]
    made = records.conn.execute(
        "SELECT tenant, event_types, max_in_flight, retry_preset, user_agent"
        " FROM webhook_subscriptions WHERE name = 'made'"
    )
    assert made.fetchall() == [("acme", ["invoice.*"], 3, "three-days", "Changed/1")]
    event = records.value(
        "SELECT id FROM webhook_events WHERE idempotency_key = 'paid-7' AND tenant = 'acme'"
    )
    assert read_decrypted_payload(records.conn, keyring, event) == b'{"invoice":7}'
    assert records.value("SELECT count(*) FROM webhook_deliveries WHERE dead_at IS NULL") == 1
    assert records.value("SELECT state FROM webhook_replays") == "RUNNING"
