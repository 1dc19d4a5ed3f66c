"""Subscriptions, as people configure them.

What changes one needs a transaction of its caller, and writes itself to the log of actions
in it. URLs, header values and signing secrets are sealed before they reach the database.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping
from dataclasses import asdict
from datetime import timedelta
from typing import Any, cast
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import dict_row, kwargs_row, scalar_row

from fencepost.deliveries.filters import Page, Position, parse_id
from fencepost.deliveries.models import Subscription
from fencepost.encryption.keyring import Keyring
from fencepost.errors import (
    ConflictError,
    InvalidInputError,
    KeyUnavailableError,
    NotFoundError,
    UndecryptableError,
)
from fencepost.events import to_like
from fencepost.store.audit import log_action, need_transaction
from fencepost.store.lists import fetch_page
from fencepost.store.queries import load
from fencepost.store.workers import keyring_for_workers
from fencepost.subscriptions import signing
from fencepost.subscriptions.spec import (
    LONGEST_NAME,
    MASK,
    SubscriptionChange,
    SubscriptionSpec,
    Terms,
    check_headers,
)
from fencepost.subscriptions.urls import Endpoint
from fencepost.text import LONGEST_REASON, check_line

_SQL = load("subscriptions.sql")
_COLUMNS = sql.SQL(_SQL.columns)


def add_subscription(
    conn: Connection[Any], endpoint_keyring: Keyring, spec: SubscriptionSpec, *, actor: str
) -> tuple[Subscription, str]:
    """Add a subscription; it meets the events that are published from now on.

    Args:
        conn: inside a transaction; the caller commits.
        endpoint_keyring: seals its URL, header values and secret.
        spec: from ``read_spec``.
        actor: who adds it.

    Returns:
        The subscription, and its signing secret, which is shown this once.

    Raises:
        KeyUnavailableError: the workers have none of the keys.
    """
    need_transaction(conn)
    endpoint_keyring = keyring_for_workers(conn, endpoint_keyring, "endpoints")
    with conn.cursor(row_factory=dict_row) as cur:
        ids = cur.execute(_SQL.make_ids).fetchone() or {}
    secret = spec.secret or signing.generate_secret()
    params = {
        **ids,
        **_plain(spec.terms),
        **seal_endpoint(endpoint_keyring, ids["id"], spec.endpoint),
        **seal_headers(endpoint_keyring, ids["id"], spec.headers),
        "secret_sealed": seal_secret(endpoint_keyring, ids["id"], ids["secret_id"], secret),
    }
    added = _require(_run(conn, _SQL.add_subscription, params), ids["id"])
    _log(conn, "add", added, actor, name=added.name, url=added.endpoint_masked)
    return added, secret


def find_duplicate(
    conn: Connection[Any], endpoint_keyring: Keyring, spec: SubscriptionSpec
) -> Subscription | None:
    """Return the oldest subscription with this name and URL, or None.

    Locks the name until the transaction ends, so that concurrent callers add only one. A URL that
    the keys cannot open is compared by its masked form.
    """
    need_transaction(conn)
    params = {"name": spec.terms.name, "endpoint_masked": spec.endpoint.masked}
    conn.execute(_SQL.lock_name, params)
    ids = [id_ for (id_,) in conn.execute(_SQL.list_namesakes, params)]
    urls = open_urls(conn, endpoint_keyring, ids)
    for id_ in ids:
        if id_ not in urls or urls[id_] == spec.endpoint.url:
            return get_subscription(conn, id_)
    return None


def get_subscription(
    conn: Connection[Any], subscription_id: UUID, *, with_removed: bool = False
) -> Subscription:
    """Give one subscription, also a removed one where ``with_removed`` is set.

    Raises:
        NotFoundError: there is none with this id, or it was removed.
    """
    found = _require(_run(conn, _SQL.get_subscription, {"id": subscription_id}), subscription_id)
    if found.removed_at is not None and not with_removed:
        raise NotFoundError(f"Subscription {subscription_id} was removed.")
    return found


def find_subscription(conn: Connection[Any], text: str) -> Subscription:
    """Give the subscription with this id, or else with this name.

    Raises:
        NotFoundError: there is none.
        ConflictError: several have this name.
    """
    wanted = parse_id(text)
    if wanted is not None:
        return get_subscription(conn, wanted)
    try:
        name = check_line(text, field="subscription", longest=LONGEST_NAME)
    except InvalidInputError as error:
        raise NotFoundError(f"There is no subscription named {text!r}.") from error
    query = sql.SQL(_SQL.find_by_name).format(columns=_COLUMNS)
    with conn.cursor(row_factory=kwargs_row(_subscription)) as cur:
        found = cur.execute(query, {"name": name}).fetchall()
    if not found:
        raise NotFoundError(f"There is no subscription named {text!r}.")
    if len(found) > 1:
        raise ConflictError(f"Several subscriptions are named {text!r}; give the id of one.")
    return found[0]


def list_subscriptions(
    conn: Connection[Any],
    *,
    limit: int = 50,
    after: Position | None = None,
    before: Position | None = None,
    with_removed: bool = False,
) -> Page[Subscription]:
    """List subscriptions, the newest first, without the removed ones unless they are asked for."""
    return fetch_page(
        conn,
        sql.SQL(_SQL.list_subscriptions),
        {"with_removed": with_removed},
        row_factory=kwargs_row(_subscription),
        position=lambda row: Position(row.id),
        limit=limit,
        after=after,
        before=before,
        parts={"columns": _COLUMNS},
    )


def lock_subscription(conn: Connection[Any], subscription_id: UUID) -> Subscription:
    """Give one subscription, and keep others from changing it until the transaction ends.

    Take it before ``read_change``, which judges the change against what is there.

    Raises:
        NotFoundError: there is none with this id, or it was removed.
    """
    need_transaction(conn)
    return _require(_run(conn, _SQL.lock_subscription, {"id": subscription_id}), subscription_id)


def update_subscription(
    conn: Connection[Any],
    endpoint_keyring: Keyring,
    subscription_id: UUID,
    change: SubscriptionChange,
    *,
    actor: str,
) -> Subscription:
    """Change a subscription; requests that are built from now on follow it.

    Args:
        conn: inside the transaction of ``lock_subscription``; the caller commits.
        endpoint_keyring: seals what is new; opens the secrets when the scheme changes, and the
            headers when some of them stay.
        subscription_id: which one.
        change: from ``read_change``.
        actor: who changes it.

    Raises:
        NotFoundError: there is none with this id, or it was removed.
        InvalidInputError: ``signature_scheme``: a secret in use cannot sign in it; ``headers``:
            they are too long together.
        KeyUnavailableError: the workers have none of the keys, or the headers cannot be opened.
    """
    was = lock_subscription(conn, subscription_id)
    if change.endpoint is not None or change.headers is not None:
        endpoint_keyring = keyring_for_workers(conn, endpoint_keyring, "endpoints")
    if change.terms.signature_scheme != was.signature_scheme:
        rows = conn.execute(_SQL.list_secrets, {"id": subscription_id})
        check_secrets(endpoint_keyring, was.id, rows, change.terms.signature_scheme)
    headers = change.headers
    if headers and MASK in headers.values():
        ((stored,),) = conn.execute(_SQL.get_headers, {"id": subscription_id})
        headers = unmask(endpoint_keyring, subscription_id, headers, stored)
    params = {
        "id": subscription_id,
        **_plain(change.terms),
        **seal_endpoint(endpoint_keyring, subscription_id, change.endpoint),
        **seal_headers(endpoint_keyring, subscription_id, headers),
    }
    found = _require(_run(conn, _SQL.update_subscription, params), subscription_id)
    before, now = asdict(was), asdict(found)
    changed = {name: now[name] for name in now if now[name] != before[name]}
    if change.headers is not None:
        changed["headers"] = "replaced"
    _log(conn, "update", found, actor, **changed)
    return found


def pause_subscription(
    conn: Connection[Any], subscription_id: UUID, *, reason: str | None = None, actor: str
) -> Subscription:
    """Hold a subscription's deliveries until it is resumed; pausing it twice changes nothing.

    Args:
        conn: inside a transaction; the caller commits.
        subscription_id: which one.
        reason: shown to everybody; None: says who paused it.
        actor: who pauses it.

    Raises:
        NotFoundError: there is none with this id, or it was removed.
        InvalidInputError: ``reason``.
    """
    was = lock_subscription(conn, subscription_id)
    why = check_line(reason or f"paused by {actor}", field="reason", longest=LONGEST_REASON)
    paused = _run(conn, _SQL.pause_subscription, {"id": subscription_id, "reason": why})
    if paused is not None:
        _log(conn, "pause", paused, actor, reason=why)
    return paused or was


def resume_subscription(
    conn: Connection[Any], subscription_id: UUID, *, actor: str
) -> Subscription:
    """Send a paused subscription's held deliveries; resuming it twice changes nothing.

    Raises:
        NotFoundError: there is none with this id, or it was removed.
    """
    was = lock_subscription(conn, subscription_id)
    resumed = _run(conn, _SQL.resume_subscription, {"id": subscription_id})
    if resumed is not None:
        _log(conn, "resume", resumed, actor)
    return resumed or was


def remove_subscription(
    conn: Connection[Any], subscription_id: UUID, *, actor: str
) -> Subscription:
    """Remove a subscription: workers dead-letter what still waits for it; its history stays.

    Raises:
        NotFoundError: there is none with this id, or it was removed before.
    """
    lock_subscription(conn, subscription_id)
    query = _SQL.remove_subscription
    removed = _require(_run(conn, query, {"id": subscription_id}), subscription_id)
    _log(conn, "remove", removed, actor, name=removed.name)
    return removed


def _plain(terms: Terms) -> dict[str, Any]:
    values: dict[str, Any] = asdict(terms)
    for name in ("event_types", "retry_statuses", "no_retry_statuses"):
        values[name] = list(values[name])
    return values | {"event_type_patterns": [to_like(glob) for glob in terms.event_types]}


def _subscription(**columns: Any) -> Subscription:  # noqa: ANN401 - a row
    lists = ("event_types", "header_names", "retry_statuses", "no_retry_statuses")
    return Subscription(**{**columns, **{name: tuple(columns[name]) for name in lists}})


def _run(conn: Connection[Any], query: str, params: Mapping[str, Any]) -> Subscription | None:
    composed = sql.SQL(query).format(columns=_COLUMNS)
    with conn.cursor(row_factory=kwargs_row(_subscription)) as cur:
        return cur.execute(composed, params).fetchone()


def _require(found: Subscription | None, subscription_id: UUID) -> Subscription:
    if found is None:
        raise NotFoundError(f"There is no subscription {subscription_id}.")
    return found


def _log(
    conn: Connection[Any], verb: str, found: Subscription, actor: str, /, **asked: object
) -> None:
    action, target = f"subscription.{verb}", str(found.id)
    log_action(conn, actor=actor, action=action, target=target, params=asked, affected=1)


# The sealed columns of a subscription, each bound to the row it stands in.


def seal_endpoint(
    keyring: Keyring, subscription_id: UUID, found: Endpoint | None
) -> dict[str, Any]:
    """Give the columns of a URL; all None where it stays as it is."""
    if found is None:
        return dict.fromkeys(("endpoint_sealed", "endpoint_origin", "endpoint_masked"))
    context = ("endpoint", str(subscription_id))
    return {
        "endpoint_sealed": keyring.seal(found.url.encode(), context=context),
        "endpoint_origin": found.origin,
        "endpoint_masked": found.masked,
    }


def seal_headers(
    keyring: Keyring, subscription_id: UUID, found: Mapping[str, str] | None
) -> dict[str, Any]:
    """Give the columns of custom headers; all None where they stay as they are."""
    if found is None:
        return {"headers_sealed": None, "header_names": None}
    text = json.dumps(dict(found), separators=(",", ":")).encode()
    context = ("headers", str(subscription_id))
    return {
        "headers_sealed": keyring.seal(text, context=context) if found else None,
        "header_names": list(found),
    }


def unmask(
    keyring: Keyring, subscription_id: UUID, given: Mapping[str, str], stored: bytes
) -> dict[str, str]:
    """Put the stored values of custom headers in the place of masks.

    Raises:
        InvalidInputError: ``headers``; they are too long together.
    """
    opened = json.loads(keyring.open(stored, context=("headers", str(subscription_id))))
    values = {name.lower(): value for name, value in opened.items()}
    found = {n: values[n.lower()] if value == MASK else value for n, value in given.items()}
    check_headers(found)
    return found


def seal_secret(keyring: Keyring, subscription_id: UUID, secret_id: UUID, text: str) -> bytes:
    """Seal a signing secret."""
    return keyring.seal(text.encode(), context=_secret_context(subscription_id, secret_id))


def check_secrets(
    keyring: Keyring, subscription_id: UUID, rows: Iterable[tuple[UUID, bytes]], scheme: str
) -> None:
    """Make sure that secrets in use can sign in another scheme.

    Args:
        keyring: opens them.
        subscription_id: whose they are.
        rows: their ids and sealed forms.
        scheme: the one that is wanted.

    Raises:
        InvalidInputError: ``signature_scheme``.
    """
    for secret_id, sealed in rows:
        text = keyring.open(sealed, context=_secret_context(subscription_id, secret_id)).decode()
        try:
            signing.check_secret(text, scheme)
        except InvalidInputError:
            raise InvalidInputError(
                "signature_scheme",
                f"signature_scheme: the present secret cannot sign as {scheme!r};"
                " rotate it, and revoke the old one, first",
            ) from None


def _secret_context(subscription_id: UUID, secret_id: UUID) -> tuple[str, ...]:
    return ("signing-secret", str(subscription_id), str(secret_id))


# Signing secrets that change while receivers still hold the old ones.


def rotate_secret(
    conn: Connection[Any],
    endpoint_keyring: Keyring,
    subscription_id: UUID,
    *,
    overlap: timedelta = signing.OVERLAP,
    actor: str,
) -> tuple[Subscription, str]:
    """Make a new signing secret; the old one signs beside it for the overlap.

    Args:
        conn: inside a transaction; the caller commits.
        endpoint_keyring: seals the secret.
        subscription_id: of the subscription.
        overlap: 0 to 30 days; at most three secrets are valid at once, older ones end now.
        actor: who rotates it.

    Returns:
        The subscription, and the new secret, which is shown this once.

    Raises:
        NotFoundError: there is no such subscription, or it was removed.
        InvalidInputError: ``overlap_seconds``.
        KeyUnavailableError: the workers have none of the keys.
    """
    if not timedelta(0) <= overlap <= signing.LONGEST_OVERLAP:
        raise InvalidInputError(
            "overlap_seconds",
            f"overlap_seconds must be from 0 to {signing.LONGEST_OVERLAP.total_seconds():.0f}",
        )
    endpoint_keyring = keyring_for_workers(conn, endpoint_keyring, "endpoints")
    found = lock_subscription(conn, subscription_id)
    with conn.cursor(row_factory=dict_row) as cur:
        secret_id = (cur.execute(_SQL.make_ids).fetchone() or {})["secret_id"]
    secret = signing.generate_secret()
    params = {
        "id": subscription_id,
        "secret_id": secret_id,
        "secret_sealed": seal_secret(endpoint_keyring, subscription_id, secret_id, secret),
        "overlap": overlap,
    }
    conn.execute(sql.SQL(_SQL.rotate_secret).format(columns=sql.SQL("id")), params)
    _audit_secret(conn, found, actor, "rotate_secret", {"overlap_seconds": overlap.total_seconds()})
    return found, secret


def revoke_secret(conn: Connection[Any], subscription_id: UUID, *, actor: str) -> int:
    """End every secret but the current one at once; give how many were ended.

    Raises:
        NotFoundError: there is no such subscription, or it was removed.
    """
    found = lock_subscription(conn, subscription_id)
    with conn.cursor(row_factory=scalar_row) as cur:
        ended = cast("int", cur.execute(_SQL.revoke_secrets, {"id": found.id}).fetchone())
    _audit_secret(conn, found, actor, "revoke_secret", {"ended": ended})
    return ended


def has_old_secrets(conn: Connection[Any], subscription_id: UUID) -> bool:
    """Say whether other secrets than the newest one still sign."""
    return len(conn.execute(_SQL.list_secrets, {"id": subscription_id}).fetchall()) > 1


def _audit_secret(
    conn: Connection[Any], found: Subscription, actor: str, what: str, params: dict[str, object]
) -> None:
    action = f"subscription.{what}"
    log_action(conn, actor=actor, action=action, target=str(found.id), params=params, affected=1)


# The whole URLs of endpoints: they can hold tokens, and are for admins alone.


def open_urls(
    conn: Connection[Any], endpoint_keyring: Keyring, ids: Collection[UUID]
) -> dict[UUID, str]:
    """Open the URLs of subscriptions; one whose key is away is left out.

    Args:
        conn: reads only.
        endpoint_keyring: opens them.
        ids: of subscriptions, removed ones too.
    """
    opened = {}
    for id_, sealed in conn.execute(_SQL.list_endpoints, {"ids": list(ids)}):
        try:
            url = endpoint_keyring.open(sealed, context=("endpoint", str(id_)))
        except (KeyUnavailableError, UndecryptableError):
            continue  # what is masked says where it leads, too
        opened[id_] = url.decode()
    return opened
