"""Fetches keys from AWS KMS before a view runs, so that no transaction waits for them."""

from typing import Final

from flask import request

from fencepost.dashboard.db.database import request_transaction
from fencepost.dashboard.db.models import db
from fencepost.dashboard.runtime import process_services
from fencepost.dashboard.server import admission
from fencepost.encryption.kms import KeyPurpose
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column

_SQL: Final = load_named_statements("configuration/keys.sql")


def prefetch_kms_keys() -> None:
    """Load the encryption keys that this request may need. The view reports keys that fail to load.

    Call this before binding the request to a tenant, whose database role cannot list the keys.
    """
    app_runtime = process_services()
    if request.endpoint in admission.PUBLISHING_ROUTES:
        if app_runtime.keyring.seals_with_kms_key:
            db.session.close()
            app_runtime.keyring.prefetch_kms_keys(())
    elif request.endpoint not in admission.HEALTH_PROBE_ROUTES:
        for ring in (app_runtime.keyring, app_runtime.endpoint_keyring):
            if ring.wrapped is not None:
                key_ids = _read_wrapped_key_ids(ring.wrapped.purpose)
                db.session.close()
                ring.prefetch_kms_keys(key_ids)


def _read_wrapped_key_ids(purpose: KeyPurpose) -> list[str]:
    with request_transaction() as conn:
        return list(fetch_column(conn, _SQL.read_wrapped_keys, {"purpose": purpose}))
