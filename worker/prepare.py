"""Prepares claimed deliveries: decrypts them, attaches their expressions, drops unsendable ones."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.caches import remember
from fencepost.deliveries.retry import clean_text
from fencepost.deliveries.states import Cause, State
from fencepost.encryption.keyring import Keyring
from fencepost.errors import InvalidInputError, KeyUnavailableError, UndecryptableError
from fencepost.expressions.sandbox import Job, Subject
from fencepost.expressions.source import reads_refs
from fencepost.models import ErrorClass, Lease, Reply
from fencepost.settings import Settings
from fencepost.store.configuration.event_types import read_type_labels
from fencepost.store.configuration.subscriptions import open_certificate, open_headers, open_oauth2
from fencepost.store.history.events import StoredRefs, read_stored_refs
from fencepost.store.schema import head
from fencepost.store.sending import bodies
from fencepost.store.sending.leases import (
    Claimed,
    SealedEndpoint,
    SealedPayload,
    read_endpoints,
    read_payloads,
)
from fencepost.store.sending.refused_rows import wait_after_timeouts
from fencepost.store.sending.settlements import Settlement
from fencepost.subscriptions import chat, templates
from fencepost.subscriptions.conventions import USUAL, Conventions
from fencepost.subscriptions.credentials import ClientCertificate, OAuth2Client
from fencepost.subscriptions.headers import check_headers
from fencepost.subscriptions.options import OPTIONS
from fencepost.subscriptions.signing import SCHEMES, Signature
from fencepost.subscriptions.urls import check_url

log = logging.getLogger(__name__)

KEY_UNAVAILABLE = "key_unavailable"
POSTPONED = "expression_postponed"

RELEASE_DELAYS = {
    "unsupported": timedelta(seconds=60),
    "paused": timedelta(seconds=5),
    "tenant_paused": timedelta(seconds=5),
    "unstored": timedelta(seconds=60),
    "draining": timedelta(),
}
"""Delay before a released delivery is due again. ``KeyWaits`` sets it for missing keys."""

MAX_OPENED = 10_000
"""Size of the cache of decrypted endpoints. The oldest entry is evicted."""

MIN_KEY_DELAY: Final = timedelta(seconds=30)
MAX_KEY_DELAY: Final = timedelta(minutes=10)
"""Bounds of the delay for a delivery whose key is missing."""

UNSUPPORTED_MESSAGE = "this version cannot prepare it; see its log"


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A subscription's decrypted URL, headers, signing secrets and credentials."""

    sealed: SealedEndpoint
    url: str = field(repr=False)
    headers: tuple[tuple[str, str], ...] = field(repr=False)
    secrets: tuple[str, ...] = field(repr=False)
    oauth2: OAuth2Client | None = None
    certificate: ClientCertificate | None = None
    conventions: Conventions = USUAL
    signature: Signature = field(init=False)
    sends_secret: bool = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "signature", self.sealed.signature)
        object.__setattr__(
            self, "sends_secret", templates.send_secret(self.sealed.header_templates)
        )


@dataclass(slots=True)
class Prepared:
    """A delivery that is ready to send once its attempt is recorded."""

    claimed: Claimed
    endpoint: Endpoint
    content_type: str
    body: bytes = field(repr=False)
    traceparent: str | None = None
    named_tenant: str | None = None  # the event's tenant, if the subscription is for every tenant
    # The values for the subscription's header templates.
    header_parts: Mapping[str, str] | None = field(default=None, repr=False)
    # The delivery waited for an OAuth2 token, so its subscription may have been edited since.
    has_waited: bool = False
    failure: Reply | None = None  # set if the attempt fails before any request is sent
    jobs: list[Job] = field(default_factory=list, repr=False)
    """The filter and transformation that ``Expressions`` has yet to evaluate."""


def refusal(claimed: Claimed, error: ErrorClass, message: str) -> Settlement:
    """Return the settlement for a delivery that can never be sent as it is."""
    return Settlement(
        claimed.lease, State.LEASED, Cause.REFUSE, error=error, message=message, reason=error
    )


def release(
    claimed: Claimed, reason: str, message: str | None = None, delay: timedelta | None = None
) -> Settlement:
    """Return the settlement for a delivery that cannot be sent yet. It uses up no attempt."""
    return Settlement(
        claimed.lease,
        State.LEASED,
        Cause.RELEASE,
        delay=RELEASE_DELAYS[reason] if delay is None else delay,
        message=message,
        reason=reason,
    )


def timed_out(claimed: Claimed) -> Settlement:
    """Return the release of a delivery whose statement gave up waiting for a lock."""
    leases_without_attempt = claimed.lease.fencing_token - claimed.attempt_count
    return release(claimed, "locked", delay=wait_after_timeouts(leases_without_attempt))


def filtered(claimed: Claimed, condition: str) -> Settlement:
    """Return the settlement for a delivery whose filter is false because of this condition."""
    detail = {"operator": "Fencepost", "condition": clean_text(condition)}
    return Settlement(claimed.lease, State.LEASED, Cause.FILTER, detail=detail, reason="filtered")


def _needs_event_context(sealed: SealedEndpoint) -> object:
    return (
        sealed.is_for_every_tenant
        or sealed.filter
        or sealed.keeps_bodies
        or sealed.header_templates
    )


def _needs_context(one: Prepared) -> object:
    sealed = one.endpoint.sealed
    return sealed.is_for_every_tenant or sealed.header_templates or _needs_jobs(one)


def _needs_filter(one: Prepared) -> bool:
    return one.endpoint.sealed.filter is not None and one.claimed.attempt_count == 0


def _needs_refs(one: Prepared) -> bool:
    sealed = one.endpoint.sealed
    return one.claimed.first_attempt_at is None and reads_refs(sealed.filter, sealed.transform)


def _needs_jobs(one: Prepared) -> bool:
    return _needs_filter(one) or one.endpoint.sealed.keeps_bodies


class Preparer:
    """Decrypts payloads and endpoints for batches of claims."""

    def __init__(
        self,
        settings: Settings,
        *,
        keyring: Keyring,
        endpoint_keyring: Keyring,
        clock: Callable[[], float],
    ) -> None:
        self._conventions = settings.conventions
        self._rules = settings.endpoint_rules
        self._tenant_rules = self._rules.for_customers()
        self._keyring = keyring
        self._endpoint_keyring = endpoint_keyring
        self._key_waits = KeyWaits(clock)
        self._opened: dict[UUID, Endpoint] = {}
        # Stays small: one entry per missing key or unknown signature scheme.
        self._logged: set[tuple[str | None, str | None]] = set()

    def prepare(
        self, conn: Connection[Any], claims: Sequence[Claimed]
    ) -> tuple[list[Prepared], list[Settlement]]:
        """Return the deliveries that can be sent, and settlements for the rest."""
        payloads = read_payloads(conn, {claimed.event_id for claimed in claims})
        endpoints = read_endpoints(conn, {claimed.subscription_id for claimed in claims})
        return self.prepare_from(conn, claims, payloads, endpoints)

    def prepare_from(
        self,
        conn: Connection[Any],
        claims: Sequence[Claimed],
        payloads: Mapping[UUID, SealedPayload],
        endpoints: Mapping[UUID, SealedEndpoint],
    ) -> tuple[list[Prepared], list[Settlement]]:
        """Like ``prepare``, with rows that have already been read."""
        for id_, sealed in endpoints.items():
            if id_ in self._opened and self._opened[id_].sealed != sealed:
                del self._opened[id_]  # the subscription has changed
        ready: list[Prepared] = []
        set_aside: list[Settlement] = []
        for claimed in claims:
            try:
                one = self._prepare(
                    claimed, payloads.get(claimed.event_id), endpoints.get(claimed.subscription_id)
                )
            except Exception:  # one bad row must not fail the batch
                log.exception("delivery.unprepared delivery=%s", claimed.lease.delivery_id)
                one = release(claimed, "unsupported", UNSUPPORTED_MESSAGE)
            if isinstance(one, Prepared):
                ready.append(one)
            else:
                set_aside.append(one)
        if any(map(_needs_event_context, endpoints.values())):
            ended = self._complete(conn, ready)
            ready = [one for one in ready if one.claimed.lease not in ended]
            set_aside += ended.values()
        for settlement in set_aside:
            self._log_once(settlement)
        return ready, set_aside

    def _complete(
        self, conn: Connection[Any], ready: Sequence[Prepared]
    ) -> dict[Lease, Settlement]:
        """Add the tenant, header values and expression jobs, which need more of the event's data.

        Return settlements for the deliveries that cannot be sent.
        """
        chosen = {one.claimed.lease.delivery_id: one for one in ready if _needs_context(one)}
        contexts = bodies.read_contexts(conn, chosen)
        ended = {}
        with_jobs = []
        with_templates = []
        for id_, one in chosen.items():
            # A database crash has undone the delivery's fan-out. Fencing will refuse this release
            # too.
            if id_ not in contexts:
                ended[one.claimed.lease] = release(one.claimed, "unsupported")
                continue
            if one.endpoint.sealed.is_for_every_tenant:
                one.named_tenant = contexts[id_].tenant
            if _needs_jobs(one):
                with_jobs.append(one)
            if one.endpoint.sealed.header_templates:
                with_templates.append(one)
        ended |= self._add_header_parts(conn, with_templates, contexts)
        return ended | self._add_jobs(conn, with_jobs, contexts)

    def _add_header_parts(
        self,
        conn: Connection[Any],
        chosen: Sequence[Prepared],
        contexts: Mapping[UUID, bodies.Context],
    ) -> dict[Lease, Settlement]:
        """Set the values for header templates. Return settlements for unsendable deliveries."""

        def sent_type(one: Prepared) -> str:
            to_tenant = one.endpoint.sealed.has_tenant
            return self._conventions.sent_type(one.claimed.event_type, to_tenant=to_tenant)

        def those_that(use: Callable[[Sequence[str]], bool]) -> list[Prepared]:
            return [one for one in chosen if use(one.endpoint.sealed.header_templates)]

        types = set(map(sent_type, those_that(templates.use_label)))
        labels = read_type_labels(conn, types) if types else {}
        refs = read_stored_refs(conn, {o.claimed.event_id for o in those_that(templates.use_refs)})
        ended = {}
        for one in chosen:
            claimed = one.claimed
            lines = one.endpoint.sealed.header_templates
            stored = refs.get(claimed.event_id) if templates.use_refs(lines) else None
            try:
                opened = stored.open(self._keyring) if stored else {}
            except (KeyUnavailableError, UndecryptableError) as error:
                ended[claimed.lease] = self._settlement_for_decryption_error(claimed, error)
                continue
            one.header_parts = templates.values_of(
                lines,
                event_id=claimed.event_id,
                event_type=sent_type(one),
                label=labels.get(sent_type(one)),
                tenant=contexts[claimed.lease.delivery_id].tenant,
                refs=opened,
                delivery_id=claimed.lease.delivery_id,
            )
        return ended

    def _add_jobs(
        self,
        conn: Connection[Any],
        chosen: Sequence[Prepared],
        contexts: Mapping[UUID, bodies.Context],
    ) -> dict[Lease, Settlement]:
        """Attach expression jobs or stored bodies. Return settlements for unsendable deliveries.

        The filter runs before a delivery's first attempt, because the fan-out may have skipped it.
        A body is transformed before the first attempt after publishing or a replay, and retries
        reuse it.
        """
        refs = read_stored_refs(conn, {one.claimed.event_id for one in chosen if _needs_refs(one)})
        ended: dict[Lease, Settlement] = {}
        dropped = []
        for one in chosen:
            claimed = one.claimed
            sealed = one.endpoint.sealed
            event = contexts[claimed.lease.delivery_id]
            stored = refs.get(claimed.event_id) if _needs_refs(one) else None
            is_retry = claimed.first_attempt_at is not None
            try:
                subject = self._subject(one, event, stored)
                if is_retry and event.sealed is not None:
                    one.body = bodies.open_body(self._keyring, event.delivery_id, event.sealed)
                    one.content_type = event.content_type
            except (KeyUnavailableError, UndecryptableError) as error:
                ended[claimed.lease] = self._settlement_for_decryption_error(claimed, error)
                continue
            if sealed.filter and _needs_filter(one) and not event.is_for_one:
                one.jobs.append(Job("filter", sealed.filter, subject, claimed.tenant))
            if is_retry:
                continue
            if sealed.transform:
                text = chat.expression(sealed.transform)
                named = sealed.transform_content_type
                one.jobs.append(Job("transform", text, subject, claimed.tenant, named))
            elif event.sealed is not None:
                dropped.append(event.delivery_id)
        if dropped:
            bodies.drop_bodies(conn, dropped)
        return ended

    def _subject(self, one: Prepared, event: bodies.Context, refs: StoredRefs | None) -> Subject:
        """Return the event as an expression sees it."""
        claimed = one.claimed
        to_tenant = one.endpoint.sealed.has_tenant
        return Subject(
            claimed.event_id,
            self._conventions.sent_type(claimed.event_type, to_tenant=to_tenant),
            event.tenant,
            event.created_at,
            one.body,
            refs.open(self._keyring) if refs else {},
        )

    def _settlement_for_decryption_error(
        self, claimed: Claimed, error: KeyUnavailableError | UndecryptableError
    ) -> Settlement:
        why = str(error)
        if isinstance(error, KeyUnavailableError):
            return release(claimed, KEY_UNAVAILABLE, why, self._key_waits.after(why))
        return refusal(claimed, ErrorClass.PAYLOAD_UNDECRYPTABLE, why)

    def _log_once(self, settlement: Settlement) -> None:
        """Log each reason for releasing deliveries only once."""
        what = settlement.reason, settlement.message
        if settlement.cause is Cause.RELEASE and settlement.message and what not in self._logged:
            self._logged.add(what)
            log.warning("delivery.given_back reason=%s message=%s", *what)

    def _prepare(  # noqa: PLR0911 - one return per reason not to send
        self, claimed: Claimed, payload: SealedPayload | None, sealed: SealedEndpoint | None
    ) -> Prepared | Settlement:
        if sealed is None or sealed.is_removed:
            return refusal(claimed, ErrorClass.SUBSCRIPTION_REMOVED, "the subscription was removed")
        if payload is None or payload.sealed is None:
            return refusal(claimed, ErrorClass.PAYLOAD_ERASED, "the payload was erased")
        if sealed.is_paused:
            return release(claimed, "paused")
        if sealed.is_tenant_paused:
            return release(claimed, "tenant_paused")
        # The subscription was edited since the claim.
        if sealed.needs_revision and sealed.needs_revision > head():
            return release(claimed, "unsupported", "one of its options needs a newer worker")
        if sealed.signature_scheme not in SCHEMES:
            return release(claimed, "unsupported", f"signature scheme {sealed.signature_scheme}")
        try:
            endpoint = self._opened.get(sealed.id) or self._open(sealed)
            if payload.opened is None:
                payload.opened = self._keyring.open_payload(
                    payload.sealed,
                    event_id=claimed.event_id,
                    content_type=payload.content_type,
                    event_type=claimed.event_type,
                )
                payload.sealed = b""
            return Prepared(
                claimed, endpoint, payload.content_type, payload.opened, payload.traceparent
            )
        except (KeyUnavailableError, UndecryptableError) as error:
            return self._settlement_for_decryption_error(claimed, error)
        except InvalidInputError as error:
            kind = ErrorClass.INVALID_URL if error.field == "url" else ErrorClass.INVALID_HEADER
            return refusal(claimed, kind, str(error))

    def _open(self, sealed: SealedEndpoint) -> Endpoint:
        """Decrypt and cache an endpoint. Validate it again, in case the row was edited by hand."""
        ring = self._endpoint_keyring
        id_ = str(sealed.id)
        url = ring.open(sealed.endpoint_sealed, context=("endpoint", id_)).decode()
        check_url(url, self._tenant_rules if sealed.has_tenant else self._rules)
        OPTIONS["http_method"].read(sealed.http_method)
        templates.check(sealed.header_templates)
        headers: dict[str, str] = {}
        if sealed.headers_sealed is not None:
            headers = open_headers(ring, sealed.id, sealed.headers_sealed)
            check_headers(headers, ours=sealed.signature.names)
        secrets = tuple(
            ring.open(secret, context=("signing-secret", id_, str(secret_id))).decode()
            for secret_id, secret in zip(sealed.secret_ids, sealed.secrets_sealed, strict=True)
        )
        oauth2 = certificate = None
        if sealed.oauth2_sealed is not None:
            oauth2 = open_oauth2(ring, sealed.id, sealed.oauth2_sealed)
        if sealed.certificate_sealed is not None:
            certificate = open_certificate(ring, sealed.id, sealed.certificate_sealed)
        opened = Endpoint(
            sealed, url, tuple(headers.items()), secrets, oauth2, certificate, self._conventions
        )
        remember(self._opened, sealed.id, opened, limit=MAX_OPENED)
        return opened


class KeyWaits:
    """Backoff for missing keys: a quarter of the time that the key has been missing.

    Each retry adds three trail rows, and a missing key blocks everything it encrypted. Retrying a
    million deliveries every 30 seconds would fill the disk.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._seen: dict[str, tuple[float, float]] = {}  # first and last failure, by reason

    def after(self, why: str) -> timedelta:
        """Record that the key named in ``why`` is missing, and return the delay."""
        now = self._clock()
        first, last = self._seen.get(why, (now, now))
        if now - last > 2 * MAX_KEY_DELAY.total_seconds():
            first = now  # the key was available in between
        self._seen[why] = (first, now)
        return max(MIN_KEY_DELAY, min(MAX_KEY_DELAY, timedelta(seconds=(now - first) / 4)))
