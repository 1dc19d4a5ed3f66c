"""Makes a request that is sent twice take effect once.

An API call that reuses an ``Idempotency-Key`` gets the stored response of the first call. A form
with the field ``once`` is refused the second time. Either key is claimed in the transaction that
does the work, so a request that fails or dies before its commit leaves the key free.
"""

import hashlib
import json
import logging
import threading
import time
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final

import psycopg
from flask import Response, g, request
from psycopg import Connection
from sqlalchemy.exc import SQLAlchemyError

from fencepost.dashboard.db.database import request_transaction
from fencepost.dashboard.db.models import db
from fencepost.dashboard.runtime import process_services
from fencepost.errors import (
    ConflictError,
    FencepostError,
    IdempotencyConflictError,
    InvalidInputError,
    KeyUnavailableError,
    OverloadedError,
    UndecryptableError,
)
from fencepost.events import check_idempotency_key
from fencepost.store.access import idempotency

log = logging.getLogger(__name__)

KEY_HEADER_NAME: Final = "Idempotency-Key"
ROUTES_ACCEPTING_KEY: Final = frozenset(
    {
        "api.add_event_type",
        "api.add_user",
        "api.create_portal_link",
        "api.create_subscription",
        "api.create_tenant",
        "api.create_token",
        "api.draft_backfill",
        "api.draft_discard",
        "api.draft_replay",
        "api.redraft_replay",
        "api.replay_delivery",
        "api.reset_password",
        "api.rotate_secret",
        "api.send_test_mail",
        "api.test_subscription",
    }
)
"""The routes that take an idempotency key, because each call creates or sends something.

Publishing is not listed, since an event stores its own idempotency key.
"""

_CLAIMED_KEY_ENVIRON_KEY: Final = "fencepost.claim"
_FIRST_RESPONSE_TIMEOUT_SECONDS: Final = 10.0
_RESPONSE_POLL_SECONDS: Final = 0.05
_PRESUME_RESPONSE_LOST_AFTER: Final = timedelta(minutes=1)


class KeyAlreadyUsedError(Exception):
    """Aborts a call whose idempotency key was used; ``load_stored_response`` builds the reply."""


class FirstResponseMissingError(ConflictError):
    """The first call with an idempotency key took effect, but its response is not available."""


def read_idempotency_key() -> str | None:
    """Return the request's idempotency key, or raise InvalidInputError."""
    key = request.headers.get(KEY_HEADER_NAME)
    if key is not None:
        try:
            check_idempotency_key(key)
        except InvalidInputError as error:
            raise InvalidInputError(KEY_HEADER_NAME, str(error)) from None
    return key


def claim_request_key(conn: Connection[Any]) -> None:
    """Claim the request's idempotency key, if it has one, in the current transaction.

    If the key was already used, raise KeyAlreadyUsedError, or for a form ConflictError.
    """
    if request.endpoint in ROUTES_ACCEPTING_KEY and (text := read_idempotency_key()):
        # Prefix a customer's idempotency keys, so that they cannot collide with the keys that the
        # application's backend uses for the same tenant.
        if g.actor.is_customer:
            text = f"customer {text}"
        key = idempotency.Key(g.actor.tenant, text)
        request.environ[_CLAIMED_KEY_ENVIRON_KEY] = key
        if not idempotency.claim_key(conn, key):
            raise KeyAlreadyUsedError
    elif request.blueprint != "api" and "once" in request.form:
        # A form's key never collides with an API idempotency key: those contain no space, except
        # after the prefix "customer", which is not a path.
        key = idempotency.Key(g.actor.tenant, f"{request.path} {request.form['once']}")
        if not idempotency.claim_key(conn, key):
            raise ConflictError("This form was already sent, so nothing was done a second time.")


def store_response(response: Response) -> Response:
    """Store the response of a call that claimed a key and succeeded."""
    key: idempotency.Key | None = request.environ.pop(_CLAIMED_KEY_ENVIRON_KEY, None)
    if key is None or response.status_code not in range(200, 300):
        return response
    stored = {
        "request": _request_fingerprint(),
        "status": response.status_code,
        "location": response.location,
        "body": response.get_data(as_text=True),
    }
    try:
        with request_transaction() as conn:
            idempotency.save_response(
                conn, process_services().endpoint_keyring, key, json.dumps(stored).encode()
            )
    # If storing fails, the caller still gets this response, but a retry cannot get it again.
    except (FencepostError, psycopg.Error, SQLAlchemyError) as error:
        log.warning("api.answer_not_kept error=%r", " ".join(str(error).split()))
    return response


def load_stored_response() -> Response:
    """Return the stored response for this request's key, waiting for the first call to finish."""
    stored = json.loads(_wait_for_stored_response(request.environ.pop(_CLAIMED_KEY_ENVIRON_KEY)))
    if stored["request"] != _request_fingerprint():
        raise IdempotencyConflictError("This idempotency key was used before, for another request.")
    response = Response(stored["body"], stored["status"], mimetype="application/json")
    response.headers["Idempotent-Replayed"] = "true"
    if stored["location"]:
        response.location = stored["location"]
    return response


def _wait_for_stored_response(key: idempotency.Key) -> bytes:
    until = time.monotonic() + _FIRST_RESPONSE_TIMEOUT_SECONDS
    with suppress(KeyUnavailableError, UndecryptableError):
        while True:
            with request_transaction() as conn:
                stored, age = idempotency.read_saved_response(
                    conn, process_services().endpoint_keyring, key
                )
            if stored is not None:
                return stored
            if age > _PRESUME_RESPONSE_LOST_AFTER:
                break
            if time.monotonic() > until:
                raise OverloadedError("The first request with this key has not finished yet.")
            # Free the connection while waiting: the first request with this idempotency key needs
            # one to store its response.
            db.session.close()
            threading.Event().wait(_RESPONSE_POLL_SECONDS)
    raise FirstResponseMissingError(
        "The first request with this idempotency key took effect, but its answer was lost."
        " Look up what it made."
    )


def _request_fingerprint() -> str:
    # A new token or portal link depends on its creator's permissions, so only the same creator may
    # get the stored response.
    is_credential = request.endpoint in {"api.create_token", "api.create_portal_link"}
    creator = str(g.actor.id) if is_credential else None
    parts = [request.endpoint, request.view_args, g.fields_sent, creator]
    return hashlib.sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()
