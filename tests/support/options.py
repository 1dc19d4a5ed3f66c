"""A subscription with every option, and deliveries that show them."""

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import trustme

from fencepost.expressions.sandbox import TransformedBody
from fencepost.models import ErrorClass
from fencepost.store.sending.bodies import store_transformed_bodies
from fencepost.store.sending.settlements import record_lease_outcomes
from fencepost.worker.sending import prepare
from support.records import Records

CONDITION = "payload.total > 100"


def certificate(days: int = 10) -> dict[str, str]:
    ends = datetime.now(UTC) + timedelta(days=days)
    leaf = trustme.CA().issue_cert("client.test", common_name="billing", not_after=ends)
    return {
        "certificate": leaf.cert_chain_pems[0].bytes().decode(),
        "key": leaf.private_key_pem.bytes().decode(),
    }


def every_option() -> dict[str, Any]:
    return {
        "filter": f'{CONDITION}\n  && event.type.startsWith("invoice.")',
        "transform": '{"text": "Invoice " + payload.id + " paid"}',
        "deadline_seconds": 2.5,
        "user_agent": "Ledger/1",
        "headers": {"X-Api-Key": "header-secret"},
        "success_statuses": [200, 409],
        "success_text": "ok",
        "failure_text": "error",
        "signature_scheme": "ed25519",
        "oauth2": {
            "token_url": "https://auth.example.test/token?key=url-secret",
            "client_id": "ledger",
            "client_secret": "client-secret",
            "scope": "hooks",
            "client_auth": "body",
            "resource": "urn:ledger",
            "parameters": {"organization": "org=7", "region": "eu"},
        },
        "client_certificate": certificate(),
    }


def play(records: Records, sub: UUID) -> dict[str, UUID]:
    """Add one delivery for each way that a worker can end a lease because of these options."""
    names = ("failed", "filtered", "tokenless", "transformed")
    ids = dict(zip(names, records.deliveries(sub, 4, event_type="invoice.paid"), strict=True))
    for id_ in ids.values():
        records.give_payload(id_, b'{"id": "in_7", "total": 120}')
    failed, filtered, tokenless, transformed = (
        SimpleNamespace(lease=records.claim(id_)) for id_ in ids.values()
    )
    ends = [
        prepare.unsendable_settlement(failed, ErrorClass.FILTER_FAILED, "there is no field total"),
        prepare.filtered_out_settlement(filtered, CONDITION),
        prepare.settlement_for_release(
            tokenless, "token_unavailable", "it answered 503", timedelta(hours=1)
        ),
    ]
    record_lease_outcomes(records.conn, ends, worker_id="worker-a")
    body = TransformedBody("application/json", b'{"text":"Invoice in_7 paid"}')
    store_transformed_bodies(records.conn, records._keyring, [(transformed, body)])  # noqa: SLF001
    records.attempt(transformed.lease)
    records.settle(transformed.lease, 200)
    return ids
