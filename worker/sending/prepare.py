"""Prepares claimed deliveries: decrypts them, attaches their expressions, drops unsendable ones."""

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost import traces
from fencepost.caches import put_with_eviction
from fencepost.deliveries.masking import CredentialMask, credentials_in_request
from fencepost.deliveries.retry import escape_and_truncate
from fencepost.deliveries.states import Cause, State
from fencepost.encryption.keyring import Keyring
from fencepost.errors import InvalidInputError, KeyUnavailableError, UndecryptableError
from fencepost.expressions.sandbox import EvaluationJob, InputEvent
from fencepost.expressions.schemas import is_proven_valid_at_once
from fencepost.expressions.source import any_expression_reads_refs
from fencepost.models import AttemptResult, ErrorClass, Lease
from fencepost.settings import Settings
from fencepost.store.configuration.event_types import read_display_labels
from fencepost.store.configuration.secrets import (
    unseal_client_certificate,
    unseal_headers,
    unseal_oauth2,
    unseal_signing_secret,
    unseal_url,
)
from fencepost.store.history.events import StoredRefs, read_stored_refs
from fencepost.store.publishing.payload_checks import read_schemas_to_enforce
from fencepost.store.sending import bodies
from fencepost.store.sending.leases import ClaimedDelivery, SealedEndpoint, SealedPayload
from fencepost.store.sending.refused_rows import transient_retry_delay
from fencepost.store.sending.settlements import LeaseOutcome
from fencepost.subscriptions import chat, templates
from fencepost.subscriptions.conventions import DEFAULT_CONVENTIONS, InstallationConventions
from fencepost.subscriptions.credentials import ClientCertificate, OAuth2Client
from fencepost.subscriptions.headers import check_custom_headers
from fencepost.subscriptions.options import OPTIONS_BY_NAME
from fencepost.subscriptions.signing import SIGNATURE_SCHEMES, SignatureFormat
from fencepost.subscriptions.states import GONE_REASON
from fencepost.subscriptions.urls import ForbiddenBySettingsError, check_stored_url

log = logging.getLogger(__name__)

KEY_UNAVAILABLE_REASON = "key_unavailable"
EXPRESSION_POSTPONED_REASON = "expression_postponed"

RETRY_DELAY_BY_RELEASE_REASON = {
    "unsupported": timedelta(seconds=60),
    "paused": timedelta(seconds=5),
    "tenant_paused": timedelta(seconds=5),
    "unstored": timedelta(seconds=60),
    "draining": timedelta(),
}
"""Delay before a released delivery is due again. For a missing key, the backoff sets it."""

MAX_CACHED_ENDPOINTS = 10_000
"""Size of the cache of decrypted endpoints. The oldest entry is evicted."""

MIN_MISSING_KEY_DELAY: Final = timedelta(seconds=30)
MAX_MISSING_KEY_DELAY: Final = timedelta(minutes=10)
"""Bounds of the delay for a delivery whose key is missing."""

QUICK_SCHEMA_CHECKS_SECONDS: Final = 0.025
"""The processor time for a batch's schema checks, after which the rest goes to the slow lane."""

_UNUSED_TIME: Final = datetime.fromtimestamp(0, UTC)  # a schema sees only the payload

CANNOT_PREPARE_MESSAGE = "this version cannot prepare it; see its log"


@dataclass(frozen=True, slots=True)
class DecryptedEndpoint:
    """A subscription's decrypted URL, headers, signing secrets and credentials."""

    sealed: SealedEndpoint
    url: str = field(repr=False)
    headers: tuple[tuple[str, str], ...] = field(repr=False)
    secrets: tuple[str, ...] = field(repr=False)
    oauth2: OAuth2Client | None = None
    certificate: ClientCertificate | None = None
    conventions: InstallationConventions = DEFAULT_CONVENTIONS
    signature: SignatureFormat = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "signature", self.sealed.signature_format)

    def build_credential_mask(self) -> CredentialMask:
        """Return a mask for all credentials that the endpoint and its token server are sent."""
        credentials = credentials_in_request(self.url, self.headers)
        if templates.sends_plain_secret(self.sealed.header_templates):
            credentials += self.secrets
        if self.oauth2:
            credentials += self.oauth2.sent_credentials
        return CredentialMask(credentials)


@dataclass(slots=True)
class PreparedDelivery:
    """A delivery that is ready to send once its attempt is recorded."""

    claimed: ClaimedDelivery
    endpoint: DecryptedEndpoint
    content_type: str
    body: bytes = field(repr=False)
    trace: traces.Trace | None = None
    named_tenant: str | None = None  # the event's tenant, if the subscription is for every tenant
    # The values for the subscription's header templates.
    header_parts: Mapping[str, str] | None = field(default=None, repr=False)
    # Whether the delivery waited for an OAuth2 token. If so, its subscription may have been edited
    # meanwhile.
    has_waited: bool = False
    failure: AttemptResult | None = None  # set if the attempt fails before any request is sent
    jobs: list[EvaluationJob] = field(default_factory=list, repr=False)
    """The schema check, filter and transformation that ``ExpressionQueue`` has yet to evaluate."""


def unsendable_settlement(
    claimed: ClaimedDelivery, error: ErrorClass, message: str
) -> LeaseOutcome:
    """Return the settlement for a delivery that can never be sent as it is."""
    return LeaseOutcome(
        claimed.lease, State.LEASED, Cause.REFUSE, error=error, message=message, reason=error
    )


def settlement_for_release(
    claimed: ClaimedDelivery,
    reason: str,
    message: str | None = None,
    delay: timedelta | None = None,
) -> LeaseOutcome:
    """Return the settlement for a delivery that cannot be sent yet. It uses up no attempt."""
    return LeaseOutcome(
        claimed.lease,
        State.LEASED,
        Cause.RELEASE,
        delay=RETRY_DELAY_BY_RELEASE_REASON[reason] if delay is None else delay,
        message=message,
        reason=reason,
    )


def release_after_lock_timeout(claimed: ClaimedDelivery) -> LeaseOutcome:
    """Return the release of a delivery whose statement gave up waiting for a lock."""
    leases_without_attempt = claimed.lease.fencing_token - claimed.attempt_count
    return settlement_for_release(
        claimed, "locked", delay=transient_retry_delay(leases_without_attempt)
    )


def filtered_out_settlement(claimed: ClaimedDelivery, condition: str) -> LeaseOutcome:
    """Return the settlement for a delivery whose filter is false because of this condition."""
    detail = {"operator": "Fencepost", "condition": escape_and_truncate(condition)}
    return LeaseOutcome(claimed.lease, State.LEASED, Cause.FILTER, detail=detail, reason="filtered")


def _unsubscribed_settlement(claimed: ClaimedDelivery) -> LeaseOutcome:
    """Discard a delivery whose receiver wants no more, without making it a dead letter first."""
    detail = {"operator": "Fencepost", "reason": GONE_REASON}
    reason = ErrorClass.SUBSCRIPTION_REMOVED
    return LeaseOutcome(claimed.lease, State.LEASED, Cause.FILTER, detail=detail, reason=reason)


def _endpoint_needs_event_details(sealed: SealedEndpoint) -> object:
    return (
        sealed.is_for_every_tenant
        or sealed.filter
        or sealed.keeps_bodies
        or sealed.header_templates
    )


def _delivery_needs_event_details(delivery: PreparedDelivery) -> object:
    sealed = delivery.endpoint.sealed
    return sealed.is_for_every_tenant or sealed.header_templates or _needs_expression_jobs(delivery)


def _needs_filter_evaluation(delivery: PreparedDelivery) -> bool:
    return delivery.endpoint.sealed.filter is not None and delivery.claimed.attempt_count == 0


def _needs_event_references(delivery: PreparedDelivery) -> bool:
    sealed = delivery.endpoint.sealed
    return delivery.claimed.first_attempt_at is None and any_expression_reads_refs(
        sealed.filter, sealed.transform
    )


def _needs_expression_jobs(delivery: PreparedDelivery) -> bool:
    return _needs_filter_evaluation(delivery) or delivery.endpoint.sealed.keeps_bodies


def _add_schema_checks(conn: Connection[Any], deliveries: Sequence[PreparedDelivery]) -> None:
    """Attach a schema check to each delivery whose payload is not proven to match."""
    bodies_by_event = {each.claimed.event_id: each.body for each in deliveries}
    schemas = read_schemas_to_enforce(conn, bodies_by_event)
    until = time.thread_time() + QUICK_SCHEMA_CHECKS_SECONDS
    unproven = {
        id_: schema
        for id_, schema in schemas.items()
        if time.thread_time() >= until or not is_proven_valid_at_once(schema, bodies_by_event[id_])
    }
    for delivery in deliveries:
        claimed = delivery.claimed
        if schema := unproven.get(claimed.event_id):
            subject = InputEvent(
                claimed.event_id, claimed.event_type, claimed.tenant, _UNUSED_TIME, delivery.body
            )
            delivery.jobs.append(EvaluationJob("schema", schema, subject, claimed.tenant))


class DeliveryPreparer:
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
        self._rules = settings.endpoint_url_rules
        self._tenant_rules = self._rules.with_customer_safe_errors()
        self._keyring = keyring
        self._endpoint_keyring = endpoint_keyring
        self._backoff = KeyOrProxyOutageBackoff(clock)
        self._decrypted_endpoints: dict[UUID, DecryptedEndpoint] = {}
        # The release reasons already logged. The set stays small: one entry for each missing
        # encryption key or unknown signature scheme.
        self._logged_reasons: set[tuple[str | None, str | None]] = set()

    def prepare_deliveries(
        self,
        conn: Connection[Any],
        claims: Sequence[ClaimedDelivery],
        payloads: Mapping[UUID, SealedPayload],
        endpoints: Mapping[UUID, SealedEndpoint],
    ) -> tuple[list[PreparedDelivery], list[LeaseOutcome]]:
        """Return the deliveries that can be sent, and outcomes for the rest."""
        for id_, sealed in endpoints.items():
            if id_ in self._decrypted_endpoints and self._decrypted_endpoints[id_].sealed != sealed:
                # The subscription was edited, so decrypt it again.
                del self._decrypted_endpoints[id_]
        ready: list[PreparedDelivery] = []
        settlements: list[LeaseOutcome] = []
        for claimed in claims:
            try:
                prepared = self._prepare_delivery(
                    claimed, payloads.get(claimed.event_id), endpoints.get(claimed.subscription_id)
                )
            except Exception:  # one bad row must not fail the batch
                log.exception("delivery.unprepared delivery=%s", claimed.lease.delivery_id)
                prepared = settlement_for_release(claimed, "unsupported", CANNOT_PREPARE_MESSAGE)
            if isinstance(prepared, PreparedDelivery):
                ready.append(prepared)
            else:
                settlements.append(prepared)
        if unchecked := [
            delivery
            for delivery in ready
            if payloads[delivery.claimed.event_id].must_match_schema
            and delivery.claimed.first_attempt_at is None
        ]:
            _add_schema_checks(conn, unchecked)
        if any(map(_endpoint_needs_event_details, endpoints.values())):
            ended = self._add_event_details(conn, ready)
            ready = [prepared for prepared in ready if prepared.claimed.lease not in ended]
            settlements += ended.values()
        for settlement in settlements:
            self._log_release_reason_once(settlement)
        return ready, settlements

    def _add_event_details(
        self, conn: Connection[Any], ready: Sequence[PreparedDelivery]
    ) -> dict[Lease, LeaseOutcome]:
        """Add the tenant, header values and expression jobs, which need more of the event's data.

        Return settlements for the deliveries that cannot be sent.
        """
        deliveries = {
            delivery.claimed.lease.delivery_id: delivery
            for delivery in ready
            if _delivery_needs_event_details(delivery)
        }
        contexts = bodies.read_expression_inputs(conn, deliveries)
        settlements = {}
        with_jobs = []
        with_templates = []
        for id_, delivery in deliveries.items():
            # The delivery's row is missing if a database crash has undone its fan-out. Release it
            # anyway: fencing will refuse that write.
            if id_ not in contexts:
                settlements[delivery.claimed.lease] = settlement_for_release(
                    delivery.claimed, "unsupported"
                )
                continue
            if delivery.endpoint.sealed.is_for_every_tenant:
                delivery.named_tenant = contexts[id_].tenant
            if _needs_expression_jobs(delivery):
                with_jobs.append(delivery)
            if delivery.endpoint.sealed.header_templates:
                with_templates.append(delivery)
        settlements |= self._add_header_template_values(conn, with_templates, contexts)
        return settlements | self._add_expression_jobs(conn, with_jobs, contexts)

    def _add_header_template_values(
        self,
        conn: Connection[Any],
        deliveries: Sequence[PreparedDelivery],
        contexts: Mapping[UUID, bodies.DeliveryExpressionInput],
    ) -> dict[Lease, LeaseOutcome]:
        """Set the values for header templates. Return settlements for unsendable deliveries."""

        def event_type_as_sent(delivery: PreparedDelivery) -> str:
            to_tenant = delivery.endpoint.sealed.has_tenant
            return self._conventions.event_type_as_sent(
                delivery.claimed.event_type, to_tenant=to_tenant
            )

        def filter_deliveries_by_templates(
            predicate: Callable[[Sequence[str]], bool],
        ) -> list[PreparedDelivery]:
            return [
                delivery
                for delivery in deliveries
                if predicate(delivery.endpoint.sealed.header_templates)
            ]

        types = set(
            map(
                event_type_as_sent, filter_deliveries_by_templates(templates.needs_event_type_label)
            )
        )
        labels = read_display_labels(conn, types) if types else {}
        refs = read_stored_refs(
            conn,
            {
                o.claimed.event_id
                for o in filter_deliveries_by_templates(templates.needs_event_refs)
            },
        )
        settlements = {}
        for delivery in deliveries:
            claimed = delivery.claimed
            lines = delivery.endpoint.sealed.header_templates
            stored = refs.get(claimed.event_id) if templates.needs_event_refs(lines) else None
            try:
                decrypted_refs = stored.decrypt(self._keyring) if stored else {}
            except (KeyUnavailableError, UndecryptableError) as error:
                settlements[claimed.lease] = self._settlement_for_decryption_error(claimed, error)
                continue
            delivery.header_parts = templates.used_placeholder_values(
                lines,
                event_id=claimed.event_id,
                event_type=event_type_as_sent(delivery),
                label=labels.get(event_type_as_sent(delivery)),
                tenant=contexts[claimed.lease.delivery_id].tenant,
                refs=decrypted_refs,
                delivery_id=claimed.lease.delivery_id,
            )
        return settlements

    def _add_expression_jobs(
        self,
        conn: Connection[Any],
        deliveries: Sequence[PreparedDelivery],
        contexts: Mapping[UUID, bodies.DeliveryExpressionInput],
    ) -> dict[Lease, LeaseOutcome]:
        """Attach expression jobs or stored bodies. Return settlements for unsendable deliveries.

        The filter runs before a delivery's first attempt, because the fan-out may have skipped it.
        A body is transformed before the first attempt after publishing or a replay, and retries
        reuse it.
        """
        refs = read_stored_refs(
            conn,
            {
                delivery.claimed.event_id
                for delivery in deliveries
                if _needs_event_references(delivery)
            },
        )
        settlements: dict[Lease, LeaseOutcome] = {}
        stale_body_ids = []
        for delivery in deliveries:
            claimed = delivery.claimed
            sealed = delivery.endpoint.sealed
            event = contexts[claimed.lease.delivery_id]
            stored = refs.get(claimed.event_id) if _needs_event_references(delivery) else None
            is_retry = claimed.first_attempt_at is not None
            try:
                subject = self._build_expression_input(delivery, event, stored)
                if is_retry and event.sealed is not None:
                    delivery.body = bodies.decrypt_transformed_body(
                        self._keyring, event.delivery_id, event.sealed
                    )
                    delivery.content_type = event.content_type
            except (KeyUnavailableError, UndecryptableError) as error:
                settlements[claimed.lease] = self._settlement_for_decryption_error(claimed, error)
                continue
            if sealed.filter and _needs_filter_evaluation(delivery) and not event.is_for_one:
                delivery.jobs.append(
                    EvaluationJob("filter", sealed.filter, subject, claimed.tenant)
                )
            if is_retry:
                continue
            if sealed.transform:
                text = chat.resolve_transform_expression(sealed.transform)
                content_type = sealed.transform_content_type
                delivery.jobs.append(
                    EvaluationJob("transform", text, subject, claimed.tenant, content_type)
                )
            elif event.sealed is not None:
                stale_body_ids.append(event.delivery_id)
        if stale_body_ids:
            bodies.delete_transformed_bodies(conn, stale_body_ids)
        return settlements

    def _build_expression_input(
        self,
        delivery: PreparedDelivery,
        event: bodies.DeliveryExpressionInput,
        refs: StoredRefs | None,
    ) -> InputEvent:
        """Return the event as an expression sees it."""
        claimed = delivery.claimed
        to_tenant = delivery.endpoint.sealed.has_tenant
        return InputEvent(
            claimed.event_id,
            self._conventions.event_type_as_sent(claimed.event_type, to_tenant=to_tenant),
            event.tenant,
            event.created_at,
            delivery.body,
            refs.decrypt(self._keyring) if refs else {},
        )

    def _settlement_for_decryption_error(
        self, claimed: ClaimedDelivery, error: KeyUnavailableError | UndecryptableError
    ) -> LeaseOutcome:
        message = str(error)
        if isinstance(error, KeyUnavailableError):
            return settlement_for_release(
                claimed,
                KEY_UNAVAILABLE_REASON,
                message,
                self._backoff.delay_after_failure(message),
            )
        return unsendable_settlement(claimed, ErrorClass.PAYLOAD_UNDECRYPTABLE, message)

    def _log_release_reason_once(self, settlement: LeaseOutcome) -> None:
        """Log each reason for releasing deliveries only once."""
        reason_and_message = settlement.reason, settlement.message
        if (
            settlement.cause is Cause.RELEASE
            and settlement.message
            and reason_and_message not in self._logged_reasons
        ):
            self._logged_reasons.add(reason_and_message)
            log.warning("delivery.given_back reason=%s message=%s", *reason_and_message)

    def _prepare_delivery(  # noqa: PLR0911 - one return per reason not to send
        self, claimed: ClaimedDelivery, payload: SealedPayload | None, sealed: SealedEndpoint | None
    ) -> PreparedDelivery | LeaseOutcome:
        if sealed and sealed.is_removed_by_410:
            return _unsubscribed_settlement(claimed)
        if sealed is None or sealed.is_removed:
            return unsendable_settlement(
                claimed, ErrorClass.SUBSCRIPTION_REMOVED, "the subscription was removed"
            )
        if payload is None or payload.sealed is None:
            return unsendable_settlement(
                claimed, ErrorClass.PAYLOAD_ERASED, "the payload was erased"
            )
        if sealed.is_paused and not claimed.is_test:
            return settlement_for_release(claimed, "paused")
        if sealed.is_tenant_paused:
            return settlement_for_release(claimed, "tenant_paused")
        if sealed.signature_scheme not in SIGNATURE_SCHEMES:
            return settlement_for_release(
                claimed, "unsupported", f"signature scheme {sealed.signature_scheme}"
            )
        try:
            endpoint = self._decrypted_endpoints.get(sealed.id) or self._decrypt_endpoint(sealed)
            if payload.opened is None:
                payload.opened = self._keyring.unseal_payload(
                    payload.sealed,
                    event_id=claimed.event_id,
                    content_type=payload.content_type,
                    event_type=claimed.event_type,
                )
                payload.sealed = b""
            trace = traces.parse(payload.traceparent, payload.tracestate)
            return PreparedDelivery(claimed, endpoint, payload.content_type, payload.opened, trace)
        except (KeyUnavailableError, UndecryptableError) as error:
            return self._settlement_for_decryption_error(claimed, error)
        except InvalidInputError as error:
            return self._settlement_for_invalid_endpoint(claimed, error)

    def _settlement_for_invalid_endpoint(
        self, claimed: ClaimedDelivery, error: InvalidInputError
    ) -> LeaseOutcome:
        """What only this worker's settings forbid is released, except a test, which has to end."""
        if error.field != "url":
            return unsendable_settlement(claimed, ErrorClass.INVALID_HEADER, str(error))
        if claimed.is_test or not isinstance(error, ForbiddenBySettingsError):
            return unsendable_settlement(claimed, ErrorClass.INVALID_URL, str(error))
        delay = self._backoff.delay_after_failure("url_forbidden")
        # Tenants never see the message of a release, so it may name the setting.
        release = settlement_for_release(claimed, "url_forbidden", error.explanation, delay)
        return replace(release, error=ErrorClass.INVALID_URL)

    def _decrypt_endpoint(self, sealed: SealedEndpoint) -> DecryptedEndpoint:
        """Decrypt and cache an endpoint. Validate it again, in case the row was edited by hand."""
        ring = self._endpoint_keyring
        url = unseal_url(ring, sealed.id, sealed.endpoint_sealed)
        rules = self._tenant_rules if sealed.has_tenant else self._rules
        check_stored_url(url, rules)
        OPTIONS_BY_NAME["http_method"].validate_or_default_if_none(sealed.http_method)
        templates.check_templates(sealed.header_templates)
        headers: dict[str, str] = {}
        if sealed.headers_sealed is not None:
            headers = unseal_headers(ring, sealed.id, sealed.headers_sealed)
            check_custom_headers(headers, reserved_names=sealed.signature_format.header_names)
        secrets = tuple(
            unseal_signing_secret(ring, sealed.id, secret_id, secret)
            for secret_id, secret in zip(sealed.secret_ids, sealed.secrets_sealed, strict=True)
        )
        oauth2 = certificate = None
        if sealed.oauth2_sealed is not None:
            oauth2 = unseal_oauth2(ring, sealed.id, sealed.oauth2_sealed)
            check_stored_url(oauth2.token_url, rules)
        if sealed.certificate_sealed is not None:
            certificate = unseal_client_certificate(ring, sealed.id, sealed.certificate_sealed)
        endpoint = DecryptedEndpoint(
            sealed, url, tuple(headers.items()), secrets, oauth2, certificate, self._conventions
        )
        put_with_eviction(
            self._decrypted_endpoints, sealed.id, endpoint, limit=MAX_CACHED_ENDPOINTS
        )
        return endpoint


class KeyOrProxyOutageBackoff:
    """Backoff for a missing key or setting, or a failing proxy: a quarter of the time so far.

    Each retry adds three trail rows, and a missing key blocks everything it encrypted. Retrying a
    million deliveries every 30 seconds would fill the disk.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        # First and last failure time, by reason.
        self._failure_times: dict[str, tuple[float, float]] = {}

    def delay_after_failure(self, reason: str) -> timedelta:
        """Record another failure for this missing key, and return the delay before a retry."""
        now = self._clock()
        first, last = self._failure_times.get(reason, (now, now))
        if now - last > 2 * MAX_MISSING_KEY_DELAY.total_seconds():
            # After so long without a failure, the encryption key or proxy must have worked in
            # between, so restart the backoff.
            first = now
        self._failure_times[reason] = (first, now)
        delay = timedelta(seconds=(now - first) / 4)
        return max(MIN_MISSING_KEY_DELAY, min(MAX_MISSING_KEY_DELAY, delay))
