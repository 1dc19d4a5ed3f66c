"""Calls every operation of a real installation, and keeps the exchanges for the API's reference.

Ids and times differ in every run, so ``make docs`` records them again only when they no longer fit
the OpenAPI document.
"""

from __future__ import annotations

import json
import re
import threading
import time
from collections.abc import Callable, Iterator
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Final

import jsonschema_rs
import psycopg
import requests
from local_run import Run, running

FILE: Final = Path(__file__).with_suffix(".json")
API: Final = "/api/v1"
_REASON: Final = {"reason": "their server is back"}
_PATIENCE: Final = 60  # seconds
_MAX_ITEMS: Final = 2
_INVALID_ROW: Final = (
    "INSERT INTO fencepost_outbox (event_type, tenant, payload)"
    " VALUES ('invoice.paid', 'acme', '{')"
)

Json = dict[str, Any]


def operations(document: Json) -> Iterator[tuple[str, Json]]:
    """Yield each operation with its name, such as ``GET /api/v1/alerts``."""
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            yield f"{method.upper()} {path}", operation


def load(document: Json) -> Json | None:
    """Return the examples by operation, or None if any is missing or no longer fits."""
    examples: Json = json.loads(FILE.read_text("utf-8")) if FILE.exists() else {}
    described = dict(operations(document))
    if examples.keys() != described.keys():
        return None
    for name, example in examples.items():
        answer = described[name]["responses"].get(str(example["status"]))
        parts = ((described[name].get("requestBody"), "request"), (answer, "response"))
        if answer is None or not all(_fits(document, part, example[key]) for part, key in parts):
            return None
    return examples


def _fits(document: Json, part: Json | None, value: object) -> bool:
    media = (part or {}).get("content", {}).get("application/json")
    if media is None or value is None:
        return True
    return jsonschema_rs.is_valid(media["schema"] | {"components": document["components"]}, value)


class _Rejecting(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response_only(HTTPStatus.UNPROCESSABLE_ENTITY)
        self.send_header("Content-Length", "16")
        self.end_headers()
        self.wfile.write(b"unknown currency")


class _Recorder:
    """Calls the API. A path's parameters are taken from ``ids``."""

    def __init__(self, site: str, token: str) -> None:
        self._site, self._token = site, token
        self.ids: dict[str, object] = {"tenant": "acme", "number": 1}
        self.examples: Json = {}

    def __call__(self, call: str, body: Json | str | None = None) -> Any:  # noqa: ANN401 - JSON
        method, target = call.split()
        target = target if target.startswith("/") else f"{API}/{target}"
        path = target.format_map(self.ids)
        kind = "application/x-ndjson" if isinstance(body, str) else "application/json"
        answer = requests.request(
            method,
            self._site + path,
            data=json.dumps(body) if isinstance(body, dict) else body,
            headers={"Authorization": f"Bearer {self._token}", "Content-Type": kind},
            timeout=_PATIENCE,
        )
        if not answer.ok:
            raise SystemExit(f"{call}: {answer.text}")
        is_json = "json" in answer.headers.get("Content-Type", "") and path != "/openapi.json"
        value = answer.json() if is_json and answer.text else answer.text
        self.examples[f"{method} {target.partition('?')[0]}"] = {
            "path": path,
            "request": body,
            "status": answer.status_code,
            "response": _shortened(value) if is_json else value[:200] and f"{value[:200]}…",
        }
        return value

    def until(self, call: str, is_ready: Callable[[Any], object]) -> Any:  # noqa: ANN401 - JSON
        """Repeat a call until the worker has done its part."""
        deadline = time.monotonic() + _PATIENCE
        while not is_ready(value := self(call)):
            if time.monotonic() > deadline:
                raise SystemExit(f"{call} stays at {value}")
            threading.Event().wait(0.2)
        return value


def _shortened(value: object) -> object:
    if isinstance(value, dict):
        return {name: _shortened(each) for name, each in value.items()}
    if isinstance(value, list):
        objects = bool(value) and isinstance(value[0], dict)
        return [_shortened(each) for each in (value[:_MAX_ITEMS] if objects else value)]
    return value


def _configure(call: _Recorder, endpoint: str) -> None:
    call("POST tenants", {"tenant": "acme"})
    call("PATCH tenants/{tenant}", {"contacts": ["ops@acme.example"], "max_in_flight": 50})
    call.ids["event"] = "invoice.paid"
    call("POST event-types", {"name": "invoice.paid", "example": {"invoice": 7}})
    call("PATCH event-types/{event}", {"description": "An invoice was paid.", "group": "Billing"})
    call("POST event-types/import", {"event_types": [{"name": "invoice.sent"}]})
    fields = {"name": "erp", "url": endpoint, "tenant": "acme", "event_types": ["invoice.*"]}
    call.ids["subscription_id"] = call("POST subscriptions", fields)["id"]
    call("PATCH subscriptions/{subscription_id}", {"transform": "{'id': payload.invoice}"})
    for path in ("event-types", "event-types/{event}", "subscriptions/{subscription_id}"):
        call(f"GET {path}")
    call("GET subscriptions?tenant=acme")


def _publish(call: _Recorder) -> None:
    asked = {"tenant": "acme"}
    cursor = call("POST listen/poll", asked)["cursor"]
    event = call("POST events/{event}?tenant=acme&ref=order:4711", {"invoice": 7})
    call("POST listen/poll", asked | {"cursor": cursor})
    lines = ({"event_type": "invoice.sent", "payload": {"invoice": n}} | asked for n in (8, 9))
    call("POST events", "\n".join(map(json.dumps, lines)))
    call.ids["event"] = event["id"]
    dead = call.until("GET deliveries?tenant=acme&state=dlq", lambda page: page["data"][2:])
    call.ids["delivery_id"] = next(d["id"] for d in dead["data"] if d["event_id"] == event["id"])
    for path in ("events?tenant=acme", "events/{event}", "search?q=4711", "dlq?tenant=acme"):
        call(f"GET {path}")
    for path in ("", "/timeline", "/attempts/{number}"):
        call(f"GET deliveries/{{delivery_id}}{path}")
    call("POST deliveries/{delivery_id}/payload/reveal")
    call("POST deliveries/{delivery_id}/body/reveal")
    call("POST subscriptions/try", asked | {"filter": "payload.invoice > 8", "limit": 2})


def _explain(call: _Recorder) -> None:
    found = call.until("GET incidents?tenant=acme", lambda page: page["data"])
    call.ids["incident_id"] = found["data"][0]["id"]
    call("GET incidents/{incident_id}")
    call("POST incidents/{incident_id}/send-missing")
    call.until("GET deliveries?tenant=acme&state=dlq&min_attempts=2", lambda page: page["data"][2:])
    call.ids["mail_id"] = call("POST mail/tests", {"recipient": "ops@example.com"})["id"]
    call("GET mail/tests/{mail_id}")


def _repair(call: _Recorder) -> None:
    hold = {"event_types": ["invoice.*"], "reason": "the last deploy sends wrong totals"}
    call.ids["hold_id"] = call("POST holds", hold)["id"]
    call("GET holds")
    call("POST holds/{hold_id}/release")
    wanted = {"filter": {"tenant": ["acme"], "state": ["dlq"]}, **_REASON}
    call.ids["discard_id"] = call("POST discards", wanted)["id"]
    call("POST discards/{discard_id}/cancel")
    call("POST deliveries/{delivery_id}/discard", {"reason": "the invoice was cancelled"})
    call.ids["replay_id"] = call("POST replays", wanted | {"rate_per_second": 1})["id"]
    call.ids["replay_id"] = call("POST replays/{replay_id}/redraft")["id"]
    call("POST replays/{replay_id}/start", {"confirm": 2})
    for step in ("pause", "resume", "cancel"):
        call(f"POST replays/{{replay_id}}/{step}")
    call("POST deliveries/{delivery_id}/replay", _REASON)
    call.until("GET deliveries?tenant=acme&state=dlq", lambda page: page["data"][2:])
    call.ids["discard_id"] = call("POST discards", wanted | {"reason": "too old"})["id"]
    call("POST discards/{discard_id}/start", {"confirm": 3})
    for path in ("replays", "replays/{replay_id}", "discards", "discards/{discard_id}"):
        call(f"GET {path}")
    standing = "GET deliveries?tenant=acme&state=dlq&discarded=0"
    call.until(standing, lambda page: not page["data"])
    call("POST deliveries/{delivery_id}/replay", _REASON)
    call.until(standing, lambda page: page["data"])
    call("POST incidents/{incident_id}/discard-missing", {"count": 1})


def _operate(call: _Recorder) -> None:
    one = "subscriptions/{subscription_id}"
    call(f"POST {one}/backfill", {"since": "-7d"})
    call(f"POST {one}/test", {"event_type": "invoice.paid"})
    call(f"POST {one}/rotate-secret", {"overlap_seconds": 3600})
    call(f"POST {one}/reveal-secret")
    call(f"POST {one}/revoke-secret")
    for path in (one, "tenants/{tenant}"):
        call(f"POST {path}/pause", {"reason": "they are migrating"})
        call.until("GET alerts", lambda page: page["data"])
        call(f"POST {path}/resume")
    call("POST tenants/{tenant}/portal-link", {"user": "u17", "user_name": "Dana Kim"})
    call("POST tenants/{tenant}/end-sessions", {"user": "u17"})
    call.until("GET stats?from=-1h", lambda stats: stats["attempts"])
    for path in ("stats/steps?from=-15m", "tenants", "tenants/{tenant}", "workers", "nodes"):
        call(f"GET {path}")
    for path in ("keys", "audit", "/healthz", "/readyz", "/metrics", "/openapi.json"):
        call(f"GET {path}")


def _relay(call: _Recorder, run: Run) -> None:
    url = run.command("database-url")
    with psycopg.connect(url) as conn:
        conn.execute(run.command("source", "sql").encode())
        conn.execute(_INVALID_ROW)
    run.command("source", "add", "billing", url)
    call.ids["source"] = "billing"
    refused = call.until("GET sources/{source}/refused", lambda page: page["data"])
    call.until("GET sources/{source}", lambda source: source["state"] == "relaying")
    call("GET sources")
    call("POST sources/{source}/retry", {"code": "invalid_json"})
    call("POST sources/{source}/discard", {"ids": [refused["data"][0]["id"]]})
    call("POST sources/{source}/pause")
    call("POST sources/{source}/resume")


def _give_access(call: _Recorder) -> None:
    token = {"name": "shop", "role": "operator", "scopes": ["events"], "days": 90}
    call.ids["token_id"] = call("POST tokens", token)["id"]
    call("GET tokens")
    call("POST tokens/{token_id}/revoke")
    call.ids["user_id"] = call("POST users", {"name": "dana", "role": "viewer"})["id"]
    call("POST users/{user_id}/set-role", {"role": "operator"})
    for step in ("disable", "enable", "reset-password", "end-sessions"):
        call(f"POST users/{{user_id}}/{step}")
    call("GET users")
    call("GET users/{user_id}")


def _remove(call: _Recorder, endpoint: str) -> None:
    call("POST events/{event}/erase", {"reason": "the customer asked for it"})
    call.ids["event"] = "invoice.sent"
    call("DELETE event-types/{event}")
    first = call.examples[f"POST {API}/subscriptions"]
    signed = {"name": "signed", "url": endpoint, "signature_scheme": "ed25519", "tenant": "acme"}
    call.ids["subscription_id"] = call("POST subscriptions", signed)["id"]
    call.examples[f"POST {API}/subscriptions"] = first
    call("GET subscriptions/{subscription_id}/public-keys")
    call("DELETE subscriptions/{subscription_id}")
    call("DELETE tenants/{tenant}")


def record() -> None:
    """Run the calls against ``fencepost up``, and write the file."""
    with (
        ThreadingHTTPServer(("127.0.0.1", 0), _Rejecting) as receiver,
        running("up", tenant_allow_networks="127.0.0.1/32") as run,
    ):
        threading.Thread(target=receiver.serve_forever, daemon=True).start()
        theirs = f"http://127.0.0.1:{receiver.server_port}"
        site = run.read(r"Log in +(\S+)/login")
        call = _Recorder(site, run.command("token", "create", "manual", "--role", "admin"))
        _configure(call, f"{theirs}/hooks")
        for part in (_publish, _explain, _repair, _operate, _give_access):
            part(call)
        _relay(call, run)
        _remove(call, f"{theirs}/hooks")
        receiver.shutdown()
    text = json.dumps(call.examples, indent=1, ensure_ascii=False)
    text = text.replace(site, "https://hooks.example.com").replace(theirs, "https://acme.example")
    text = text.replace(theirs.removeprefix("http://"), "acme.example")
    text = re.sub(r"127\.0\.0\.1:\d+/fencepost", "db.internal:5432/billing", text)
    FILE.write_text(re.sub(r"(fp_|whsec_|/login/)[\w+/=.-]{16,}", r"\1…", text) + "\n", "utf-8")
