"""Calls every operation of the API, and records the exchanges for its reference.

Every recording is the same. Calls do not move the clock, so a new one changes only its own example,
and those that show its effect.
"""

import json
import re
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

from example_site import ExampleSite, example_site

FILE: Final = Path(__file__).with_suffix(".json")
API: Final = "/api/v1"
_REASON: Final = {"reason": "their server is back"}
_ENDPOINT: Final = "https://acme.example/hooks"
_PRIVATE_KEY: Final = "whsk_Hc7Rk2Ww9NxA4tVb1LmZe6QyDs0JuF8gPo3iKnT5XBE="
_MAX_ITEMS: Final = 2
_SECRET_OR_CURSOR: Final = re.compile(r'(fp_|whsec_|/login/|"cursor": ")[\w+/=.-]{16,}')

Json = dict[str, Any]


class Recorder:
    """Calls the API, and keeps each operation's last call. ``ids`` fills in a path's parameters."""

    def __init__(self, site: ExampleSite) -> None:
        self.site = site
        self.ids: dict[str, object] = {"tenant": "acme", "number": 1}
        self.examples: Json = {}

    def __call__(self, call: str, body: object = None, *, keep: bool = True) -> Any:  # noqa: ANN401 - JSON
        """Make a call such as ``GET tenants/{tenant}``, and return the response's body."""
        method, target = call.split()
        target = target if target.startswith("/") else f"{API}/{target}"
        path = target.format_map(self.ids)
        response = self.site.request(method, path, body)
        text = response.text
        if response.status_code >= HTTPStatus.BAD_REQUEST:
            raise SystemExit(f"{call}: {text}")
        is_json = text and response.is_json and path != "/openapi.json"
        value = response.json if is_json else text and text[:200].rpartition(" ")[0] + " …"
        if keep:
            self.examples[f"{method} {target.partition('?')[0]}"] = {
                "path": path,
                "request": body,
                "status": response.status_code,
                "response": _shortened(value),
            }
        return value


def _shortened(value: object) -> object:
    if isinstance(value, dict):
        return {name: _shortened(each) for name, each in value.items()}
    if isinstance(value, list):
        objects = bool(value) and isinstance(value[0], dict)
        return [_shortened(each) for each in (value[:_MAX_ITEMS] if objects else value)]
    return value


def _configure(call: Recorder) -> None:
    call("POST tenants", {"tenant": "acme"})
    call("GET audit")  # early, because each change before it would renumber its entries
    call("PATCH tenants/{tenant}", {"contacts": ["ops@acme.example"], "max_in_flight": 50})
    call.ids["event"] = "invoice.paid"
    call("POST event-types", {"name": "invoice.paid", "example": {"invoice": 7}})
    call("PATCH event-types/{event}", {"description": "An invoice was paid.", "group": "Billing"})
    call("POST event-types/import", {"event_types": [{"name": "invoice.sent"}]})
    fields = {"name": "erp", "url": _ENDPOINT, "tenant": "acme", "event_types": ["invoice.*"]}
    call.ids["subscription_id"] = call("POST subscriptions", fields)["id"]
    call.site.set_time("09:02")
    call("PATCH subscriptions/{subscription_id}", {"transform": "{'id': payload.invoice}"})
    for path in ("event-types", "event-types/{event}", "subscriptions/{subscription_id}"):
        call(f"GET {path}")
    call("GET subscriptions?tenant=acme")


def _publish(call: Recorder) -> None:
    tenant = {"tenant": "acme"}
    cursor = call("POST listen/poll", tenant)["cursor"]
    event = call("POST events/{event}?tenant=acme&ref=order:4711", {"invoice": 7})
    call("POST listen/poll", tenant | {"cursor": cursor})
    call.site.run_worker()
    call.site.set_time("09:11")
    lines = ({"event_type": "invoice.sent", "payload": {"invoice": n}} | tenant for n in (8, 9))
    call("POST events", "\n".join(map(json.dumps, lines)))
    call.ids["event"] = event["id"]
    call.site.run_worker()
    dead = call("GET deliveries?tenant=acme&state=dlq")
    call.ids["delivery_id"] = next(d["id"] for d in dead["data"] if d["event_id"] == event["id"])
    for path in ("events?tenant=acme", "events/{event}", "search?q=4711", "dlq?tenant=acme"):
        call(f"GET {path}")
    for path in ("", "/timeline", "/attempts/{number}"):
        call(f"GET deliveries/{{delivery_id}}{path}")
    call("POST deliveries/{delivery_id}/payload/reveal")
    call("POST deliveries/{delivery_id}/body/reveal")
    call("POST subscriptions/try", tenant | {"filter": "payload.invoice > 8", "limit": 2})


def _handle_incident(call: Recorder) -> None:
    found = call("GET incidents?tenant=acme")
    call.ids["incident_id"] = found["data"][0]["id"]
    call("GET incidents/{incident_id}")
    call("POST incidents/{incident_id}/send-missing")
    call.site.run_worker()
    call.ids["mail_id"] = call("POST mail/tests", {"recipient": "ops@example.com"})["id"]
    call("GET mail/tests/{mail_id}")


def _replay_and_discard(call: Recorder) -> None:
    hold = {"event_types": ["invoice.*"], "reason": "the last deploy sends wrong totals"}
    call.ids["hold_id"] = call("POST holds", hold)["id"]
    call("GET holds")
    call.site.set_time("09:22")
    call("POST holds/{hold_id}/release")
    selection = {"filter": {"tenant": ["acme"], "state": ["dlq"]}, **_REASON}
    call.ids["discard_id"] = call("POST discards", selection)["id"]
    call("POST discards/{discard_id}/cancel")
    call("POST deliveries/{delivery_id}/discard", {"reason": "the invoice was cancelled"})
    call.ids["replay_id"] = call("POST replays", selection | {"rate_per_second": 1})["id"]
    call.site.set_time("09:23")
    call.ids["replay_id"] = call("POST replays/{replay_id}/redraft")["id"]
    call("POST replays/{replay_id}/start", {"confirm": 2})
    for step in ("pause", "resume", "cancel"):
        call(f"POST replays/{{replay_id}}/{step}")
    call("POST deliveries/{delivery_id}/replay", _REASON)
    call.site.run_worker()
    call.site.set_time("09:25")
    call.ids["discard_id"] = call("POST discards", selection | {"reason": "too old"})["id"]
    call("POST discards/{discard_id}/start", {"confirm": 3})
    call.site.run_worker()
    for path in ("replays", "replays/{replay_id}", "discards", "discards/{discard_id}"):
        call(f"GET {path}")
    call.site.set_time("09:27")
    call("POST deliveries/{delivery_id}/replay", _REASON)
    call.site.run_worker()
    call.site.set_time("09:28")
    call("POST incidents/{incident_id}/discard-missing", {"count": 1})
    call.site.run_worker()


def _operate(call: Recorder) -> None:
    one = "subscriptions/{subscription_id}"
    call(f"POST {one}/backfill", {"since": "-7d"})
    call(f"POST {one}/test", {"event_type": "invoice.paid"})
    call(f"POST {one}/rotate-secret", {"overlap_seconds": 3600})
    call(f"POST {one}/reveal-secret")
    call(f"POST {one}/revoke-secret")
    call(f"POST {one}/pause", {"reason": "they are migrating"})
    call.site.run_worker()
    call("GET alerts")
    call.site.set_time("09:32")
    call(f"POST {one}/resume")
    call("POST tenants/{tenant}/pause", {"reason": "an invoice is overdue"})
    call("POST tenants/{tenant}/resume")
    call("POST tenants/{tenant}/portal-link", {"user": "u17", "user_name": "Dana Kim"})
    call("POST tenants/{tenant}/end-sessions", {"user": "u17"})
    call.site.run_worker()
    call("GET stats?from=-1h")
    call("GET reports/tenants?month=2026-03")
    for path in ("stats/steps?from=-23m", "tenants", "tenants/{tenant}", "workers"):
        call(f"GET {path}")
    for path in ("keys", "/healthz", "/readyz", "/statusz", "/metrics", "/openapi.json"):
        call(f"GET {path}")


def _relay(call: Recorder) -> None:
    call.site.add_source("billing")
    call.ids["source"] = "billing"
    refused = call("GET sources/{source}/refused")
    call("GET sources/{source}")
    call("GET sources")
    call("POST sources/{source}/retry", {"code": "invalid_json"})
    call("POST sources/{source}/discard", {"ids": [refused["data"][0]["id"]]})
    call("POST sources/{source}/pause")
    call("POST sources/{source}/resume")


def _manage_access(call: Recorder) -> None:
    token = {"name": "shop", "role": "operator", "scopes": ["events"], "days": 90}
    call.ids["token_id"] = call("POST tokens", token)["id"]
    call("GET tokens")
    call.site.set_time("09:45")
    call("POST tokens/{token_id}/revoke")
    call.ids["user_id"] = call("POST users", {"name": "dana", "role": "viewer"})["id"]
    call("POST users/{user_id}/set-role", {"role": "operator"})
    for step in ("disable", "enable", "reset-password", "end-sessions"):
        call(f"POST users/{{user_id}}/{step}")
    call("GET users")
    call("GET users/{user_id}")


def _remove(call: Recorder) -> None:
    call("POST events/{event}/erase", {"reason": "the customer asked for it"})
    call.ids["event"] = "invoice.sent"
    call("DELETE event-types/{event}")
    signed = {"name": "signed", "url": _ENDPOINT, "signature_scheme": "ed25519", "tenant": "acme"}
    signed["secret"] = _PRIVATE_KEY
    call.ids["subscription_id"] = call("POST subscriptions", signed, keep=False)["id"]
    call("GET subscriptions/{subscription_id}/public-keys")
    call("DELETE subscriptions/{subscription_id}")
    call("DELETE tenants/{tenant}")


SCENES: Final = {
    "09:00": _configure,
    "09:10": _publish,
    "09:15": _handle_incident,
    "09:20": _replay_and_discard,
    "09:30": _operate,
    "09:40": _manage_access,
    "09:50": _relay,
    "10:00": _remove,
}
"""The groups of calls, by the time at which each begins."""


def record() -> str:
    """Make all calls, and return the text of ``FILE``."""
    with example_site() as site:
        call = Recorder(site)
        for time_of_day, scene in sorted(SCENES.items()):
            site.set_time(time_of_day)
            scene(call)
    text = json.dumps(call.examples, indent=1, ensure_ascii=False)
    text = re.sub(r'[^"]+:\d+/fencepost', "db.internal:5432/billing", text)
    return _SECRET_OR_CURSOR.sub(r"\1…", text) + "\n"
