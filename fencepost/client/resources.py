"""The client's methods, grouped by API resource.

Repeating a call with the same ``idempotency_key`` within a day returns the first call's result.
"""

import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final, Unpack
from urllib.parse import unquote
from uuid import UUID

from fencepost.client.connection import API_PATH_PREFIX, ApiConnection
from fencepost.client.lazy import shapes
from fencepost.events import IdLike as OwnId
from fencepost.events import check_event_type, check_tenant_id, id_as_text, require_str_argument
from fencepost.text import quote_tenant_for_url_path

type ResourceId = UUID | str
type TimeRangeBound = datetime | timedelta | str | None
"""One end of a time range: a time, a duration before now, or a string in the API's format."""

_RESTING_REPLAY_STATES: Final = frozenset({"CANCELLED", "DONE", "FAILED", "PAUSED"})
_REPLAY_POLL_INTERVAL_SECONDS: Final = 0.5


def scope(
    since: TimeRangeBound, until: TimeRangeBound, traits: Mapping[str, object] | None = None
) -> dict[str, object]:
    """Build the API's filter parameters."""
    bounds = {"from": since, "to": until}
    texts: dict[str, object] = {}
    for name, bound in bounds.items():
        if isinstance(bound, str):
            texts[name] = bound
        elif bound is not None:
            from fencepost.deliveries.filters import format_time_bound

            texts[name] = format_time_bound(bound)[0]
    return {**texts, **(traits or {})}


class _ApiResourceBase:
    def __init__(self, connection: ApiConnection) -> None:
        self._api = connection


class Deliveries(_ApiResourceBase):
    """Events on their way to subscriptions."""

    def list(
        self,
        *,
        since: TimeRangeBound = None,
        until: TimeRangeBound = None,
        **traits: Unpack[shapes.DeliveryTraits],
    ) -> Iterator[shapes.Delivery]:
        """List deliveries, newest first: ``list(state="dlq", since=timedelta(hours=1))``."""
        return self._api.list("deliveries", **scope(since, until, traits))

    def causes(
        self,
        *,
        since: TimeRangeBound = None,
        until: TimeRangeBound = None,
        **traits: Unpack[shapes.DeadTraits],
    ) -> shapes.DeadGroups:
        """Group dead letters by cause."""
        return self._api.get("dlq", **scope(since, until, traits))

    def get(self, delivery_id: ResourceId) -> shapes.Delivery:
        """Return a delivery."""
        return self._api.get("deliveries", delivery_id)

    def timeline(self, delivery_id: ResourceId) -> shapes.Timeline:
        """Return a delivery's history and an explanation of its state."""
        return self._api.get("deliveries", delivery_id, "timeline")

    def attempt(self, delivery_id: ResourceId, number: int) -> shapes.Attempt:
        """Return one attempt, with its response if that was stored."""
        return self._api.get("deliveries", delivery_id, "attempts", number)

    def reveal_payload(self, delivery_id: ResourceId) -> shapes.Payload:
        """Return the original payload. Access is recorded in the audit log."""
        return self._api.post("deliveries", delivery_id, "payload", "reveal")

    def reveal_body(self, delivery_id: ResourceId) -> shapes.TransformedBody:
        """Return the body that a transformation made. Access is recorded in the audit log."""
        return self._api.post("deliveries", delivery_id, "body", "reveal")

    def replay(
        self,
        delivery_id: ResourceId,
        *,
        reason: str | None = None,
        idempotency_key: str | None = None,
    ) -> shapes.Delivery:
        """Send a delivery again."""
        return self._api.create(
            "deliveries",
            delivery_id,
            "replay",
            reason=reason,
            idempotency_key=idempotency_key,
        )

    def discard(self, delivery_id: ResourceId, *, reason: str | None = None) -> shapes.Delivery:
        """Discard a delivery."""
        return self._api.post("deliveries", delivery_id, "discard", reason=reason)


class Incidents(_ApiResourceBase):
    """Endpoints' trouble, each from its first failure until no event is missing."""

    def list(
        self,
        *,
        sub: ResourceId | None = None,
        tenant: OwnId | None = None,
        unsettled: bool = False,
        since: TimeRangeBound = None,
        until: TimeRangeBound = None,
    ) -> Iterator[shapes.Incident]:
        """List incidents, newest first. ``unsettled`` ones are ongoing or have missing events."""
        traits = {"sub": sub, "tenant": tenant, "unsettled": "1" if unsettled else None}
        filters = {name: value for name, value in traits.items() if value is not None}
        return self._api.list("incidents", **scope(since, until, filters))

    def get(self, incident_id: ResourceId) -> shapes.DetailedIncident:
        """Return an incident with its timeline, and what has become of its events."""
        return self._api.get("incidents", incident_id)

    def send_missing(
        self, incident_id: ResourceId, *, count: int | None = None
    ) -> shapes.SentMissing:
        """Send all that the endpoint lacks, unless that is more than ``count`` events."""
        return self._api.post("incidents", incident_id, "send-missing", count=count)

    def discard_missing(
        self, incident_id: ResourceId, *, count: int | None = None
    ) -> shapes.DiscardedMissing:
        """Give up on what the endpoint lacks, unless that is more than ``count`` events."""
        return self._api.post("incidents", incident_id, "discard-missing", count=count)


class Mail(_ApiResourceBase):
    """Test e-mails, which check the workers' mail server."""

    def test(self, recipient: str, *, idempotency_key: str | None = None) -> shapes.TestMail:
        """Queue a test message. A worker tries it once, within seconds."""
        return self._api.create(
            "mail", "tests", recipient=recipient, idempotency_key=idempotency_key
        )

    def get_test(self, mail_id: ResourceId) -> shapes.TestMail:
        """Return what has become of a test message."""
        return self._api.get("mail", "tests", mail_id)


class Sources(_ApiResourceBase):
    """The databases whose outbox tables are relayed."""

    def list(self) -> Sequence[shapes.Source]:
        """Return all sources, with their backlog and lag."""
        return self._api.get("sources")["data"]

    def get(self, name: str) -> shapes.Source:
        """Return a source."""
        return self._api.get("sources", name)

    def pause(self, name: str) -> shapes.Source:
        """Stop relaying a source. Its rows stay in its outbox."""
        return self._api.post("sources", name, "pause")

    def resume(self, name: str) -> shapes.Source:
        """Resume relaying a source."""
        return self._api.post("sources", name, "resume")

    def refused(self, name: str, *, code: str | None = None) -> Iterator[shapes.RefusedRow]:
        """List the rows that could not become events, newest first."""
        return self._api.list("sources", name, "refused", code=code)

    def retry(self, name: str, **choice: Unpack[shapes.RowChoice]) -> int:
        """Try refused rows again, and return their number: ``retry("shop", code="too_large")``."""
        return self._api.post("sources", name, "retry", **choice)["count"]

    def discard(self, name: str, **choice: Unpack[shapes.RowChoice]) -> int:
        """Delete refused rows for good, and return their number."""
        return self._api.post("sources", name, "discard", **choice)["count"]


class Replays(_ApiResourceBase):
    """Bulk replays. Create a draft, check its counts, then start it."""

    def draft(
        self,
        *,
        reason: str | None = None,
        rate_per_second: float | None = None,
        order: shapes.Order | None = None,
        since: TimeRangeBound = None,
        until: TimeRangeBound = None,
        idempotency_key: str | None = None,
        **traits: Unpack[shapes.DeliveryTraits],
    ) -> shapes.DetailedReplay:
        """Select and count the deliveries to replay. ``state`` defaults to the DLQ."""
        return self._api.create(
            "replays",
            filter=scope(since, until, traits),
            reason=reason,
            rate_per_second=rate_per_second,
            order=order,
            idempotency_key=idempotency_key,
        )

    def start(
        self, replay_id: ResourceId, *, reason: str | None = None, confirm: int | None = None
    ) -> shapes.Replay:
        """Start a draft. Requires a reason if it has none; ``confirm`` must equal ``eligible``."""
        return self._api.post("replays", replay_id, "start", reason=reason, confirm=confirm)

    def list(self) -> Iterator[shapes.Replay]:
        """List replays, newest first, without drafts."""
        return self._api.list("replays")

    def get(self, replay_id: ResourceId) -> shapes.DetailedReplay:
        """Return a replay and its progress."""
        return self._api.get("replays", replay_id)

    def pause(self, replay_id: ResourceId) -> shapes.Replay:
        """Pause a replay. Sending stops within ten seconds, apart from open requests."""
        return self._api.post("replays", replay_id, "pause")

    def resume(self, replay_id: ResourceId) -> shapes.Replay:
        """Resume a paused replay."""
        return self._api.post("replays", replay_id, "resume")

    def cancel(self, replay_id: ResourceId) -> shapes.Replay:
        """Cancel a replay or its draft."""
        return self._api.post("replays", replay_id, "cancel")

    def redraft(
        self, replay_id: ResourceId, *, idempotency_key: str | None = None
    ) -> shapes.DetailedReplay:
        """Draft the deliveries that a cancelled or failed replay did not reach."""
        return self._api.create("replays", replay_id, "redraft", idempotency_key=idempotency_key)

    def wait(self, replay_id: ResourceId, *, timeout: float) -> shapes.DetailedReplay:
        """Wait until a replay has ended, is paused or only waits: see ``state`` and ``waits_for``.

        Raises ``TimeoutError`` after ``timeout`` seconds.
        """
        deadline = time.monotonic() + timeout
        while True:
            replay = self.get(replay_id)
            if replay["state"] in _RESTING_REPLAY_STATES or replay["waits_for"]:
                return replay
            if time.monotonic() > deadline:
                raise TimeoutError(f"replay {replay_id} is {replay['state']} after {timeout:g} s")
            threading.Event().wait(_REPLAY_POLL_INTERVAL_SECONDS)

    def draft_backfill(
        self,
        subscription_id: ResourceId,
        *,
        since: datetime | timedelta | str,
        until: TimeRangeBound = None,
        reason: str | None = None,
        rate_per_second: float | None = None,
        idempotency_key: str | None = None,
    ) -> shapes.DetailedReplay:
        """Count the events that a subscription missed. ``start`` sends them."""
        if until is None:
            until = "-0s"
        period = scope(since, until)
        return self._api.create(
            "subscriptions",
            subscription_id,
            "backfill",
            since=period["from"],
            until=period["to"],
            reason=reason,
            rate_per_second=rate_per_second,
            idempotency_key=idempotency_key,
        )


class Holds(_ApiResourceBase):
    """Holds, which stop the sending of some event types or of all."""

    def start(self, reason: str, *, event_types: Sequence[str] | None = None) -> shapes.StartedHold:
        """Hold these event types, or all. Check ``in_force`` and ``warnings``."""
        return self._api.post("holds", reason=reason, event_types=event_types)

    def list(self) -> Sequence[shapes.Hold]:
        """List the standing holds, oldest first."""
        return self._api.get("holds")["data"]

    def release(self, hold_id: ResourceId, *, force: bool = False) -> shapes.Hold:
        """Release a hold, and send what no other hold covers.

        Without ``force``, raises ConflictError while a discard of its events is incomplete.
        """
        return self._api.post("holds", hold_id, "release", force=force)


class Discards(_ApiResourceBase):
    """Bulk discards. Create a draft, check its counts, then start it."""

    def draft(
        self,
        *,
        reason: str | None = None,
        since: TimeRangeBound = None,
        until: TimeRangeBound = None,
        idempotency_key: str | None = None,
        unsent: bool = False,
        **traits: Unpack[shapes.DeliveryTraits],
    ) -> shapes.Discard:
        """Select and count the deliveries to discard. ``state`` defaults to the DLQ.

        ``unsent`` selects events by ``type`` and time of publishing instead, wherever they wait.
        """
        filter_ = scope(since, until, traits)
        return self._api.create(
            "discards",
            filter=filter_,
            unsent=unsent or None,
            reason=reason,
            idempotency_key=idempotency_key,
        )

    def start(
        self, discard_id: ResourceId, *, reason: str | None = None, confirm: int | None = None
    ) -> shapes.Discard:
        """Start a draft. Requires a reason if it has none; ``confirm`` must equal ``eligible``."""
        return self._api.post("discards", discard_id, "start", reason=reason, confirm=confirm)

    def list(self) -> Iterator[shapes.Discard]:
        """List discards, newest first, without drafts."""
        return self._api.list("discards")

    def get(self, discard_id: ResourceId) -> shapes.Discard:
        """Return a discard and its progress."""
        return self._api.get("discards", discard_id)

    def cancel(self, discard_id: ResourceId) -> shapes.Discard:
        """Cancel a discard or its draft."""
        return self._api.post("discards", discard_id, "cancel")


class Subscriptions(_ApiResourceBase):
    """Endpoints and the events they receive."""

    def create(
        self,
        name: str,
        url: str,
        *,
        secret: str | None = None,
        idempotency_key: str | None = None,
        **terms: Unpack[shapes.Terms],
    ) -> shapes.SubscriptionWithSecret:
        """Create a subscription, and return it with its signing secret."""
        return self._api.create(
            "subscriptions",
            name=name,
            url=url,
            secret=secret,
            idempotency_key=idempotency_key,
            **terms,
        )

    def list(
        self, *, tenant: OwnId | None = None, metadata: Mapping[str, OwnId] | None = None
    ) -> Iterator[shapes.Subscription]:
        """List subscriptions, newest first. With ``metadata``, only those that have all of it."""
        pairs = [f"{key}={id_as_text(value)}" for key, value in (metadata or {}).items()]
        return self._api.list("subscriptions", tenant=tenant, metadata=pairs or None)

    def get(self, subscription_id: ResourceId) -> shapes.Subscription:
        """Return a subscription."""
        return self._api.get("subscriptions", subscription_id)

    def update(
        self, subscription_id: ResourceId, **change: Unpack[shapes.SubscriptionChange]
    ) -> shapes.Subscription:
        """Update the given fields. None resets a field to its default."""
        return self._api.patch("subscriptions", subscription_id, **change)

    def delete(self, subscription_id: ResourceId) -> None:
        """Remove a subscription and dead-letter its pending deliveries. History is kept."""
        self._api.delete("subscriptions", subscription_id)

    def pause(
        self, subscription_id: ResourceId, *, reason: str | None = None
    ) -> shapes.Subscription:
        """Hold a subscription's deliveries until it is resumed."""
        path = ("subscriptions", subscription_id, "pause")
        return self._api.post(*path, reason=reason)

    def turn_off(
        self, subscription_id: ResourceId, *, reason: str | None = None
    ) -> shapes.Subscription:
        """Turn a subscription off until it is resumed. Unlike a pause, this queues no events."""
        path = ("subscriptions", subscription_id, "pause")
        return self._api.post(*path, reason=reason, off=True)

    def resume(
        self, subscription_id: ResourceId, **choice: Unpack[shapes.Resuming]
    ) -> shapes.Subscription:
        """Resume a subscription. ``waiting="discard"`` discards the held deliveries."""
        path = ("subscriptions", subscription_id, "resume")
        return self._api.post(*path, **choice)

    def reveal_secret(self, subscription_id: ResourceId) -> shapes.SubscriptionWithSecret:
        """Return the current signing secret. The access is recorded in the audit log."""
        return self._api.post("subscriptions", subscription_id, "reveal-secret")

    def rotate_secret(
        self,
        subscription_id: ResourceId,
        *,
        overlap: timedelta | None = None,
        secret: str | None = None,
        idempotency_key: str | None = None,
    ) -> shapes.SubscriptionWithSecret:
        """Replace the signing secret. The old one is valid for ``overlap``, by default a day."""
        seconds = None if overlap is None else overlap.total_seconds()
        path = ("subscriptions", subscription_id, "rotate-secret")
        return self._api.create(
            *path,
            overlap_seconds=seconds,
            secret=secret,
            idempotency_key=idempotency_key,
        )

    def revoke_secret(self, subscription_id: ResourceId) -> shapes.RevokedSecrets:
        """Revoke old secrets that are still valid after a rotation."""
        path = ("subscriptions", subscription_id, "revoke-secret")
        return self._api.post(*path)

    def public_keys(self, subscription_id: ResourceId) -> shapes.PublicKeys:
        """Return the keys that verify a subscription's ``v1a`` (Ed25519) signatures."""
        return self._api.get("subscriptions", subscription_id, "public-keys")

    def try_expressions(self, **trial: Unpack[shapes.TrialRequest]) -> shapes.Trials:
        """Try a filter and a transformation on past events. It is recorded in the audit log."""
        return self._api.post("subscriptions", "try", **trial)

    def test(
        self,
        subscription_id: ResourceId,
        *,
        event_type: str | None = None,
        idempotency_key: str | None = None,
    ) -> shapes.PublishedEvent:
        """Publish a test event, or a described type's example, to this subscription only."""
        return self._api.create(
            "subscriptions",
            subscription_id,
            "test",
            event_type=event_type,
            idempotency_key=idempotency_key,
        )


class EventTypes(_ApiResourceBase):
    """The event catalogue."""

    def list(self) -> Iterator[shapes.CatalogueEntry]:
        """List the catalogue's types by group, then the published types that it lacks."""
        return iter(self._api.get("event-types")["data"])

    def get(self, name: str) -> shapes.DetailedCatalogueEntry:
        """Return a type with its example and schema."""
        return self._api.get(*self._url_path_segments(name))

    def create(
        self,
        name: str,
        *,
        idempotency_key: str | None = None,
        **fields: Unpack[shapes.EventTypeChange],
    ) -> shapes.DetailedCatalogueEntry:
        """Add an event type to the catalogue."""
        return self._api.create(
            "event-types",
            name=name,
            idempotency_key=idempotency_key,
            **fields,
        )

    def update(
        self, name: str, **fields: Unpack[shapes.EventTypeChange]
    ) -> shapes.DetailedCatalogueEntry:
        """Change the given fields. None removes an example or a schema."""
        return self._api.patch(*self._url_path_segments(name), **fields)

    def delete(self, name: str) -> None:
        """Forget a type's description. Its events are still accepted and delivered."""
        self._api.delete(*self._url_path_segments(name))

    def import_file(
        self,
        content: bytes,
        *,
        validation: shapes.Validation | None = None,
        dry_run: bool = False,
        name_from: str | None = None,
    ) -> shapes.ImportResult:
        """Atomically add or update the types in an OpenAPI, AsyncAPI or Fencepost file."""
        imported: shapes.ImportResult = self._api.send_with_retries(
            "POST",
            f"{API_PATH_PREFIX}/event-types/import",
            params={"validation": validation, "dry_run": int(dry_run), "name_from": name_from},
            data=content,
            headers={"Content-Type": "application/yaml"},
        ).json()
        return imported

    @staticmethod
    def _url_path_segments(name: str) -> tuple[str, ...]:
        name = require_str_argument("name", name)
        check_event_type(name)
        return "event-types", *name.split("/")


class Tenants(_ApiResourceBase):
    """Your customers, by your own ids for them."""

    def create(
        self,
        tenant: OwnId,
        *,
        idempotency_key: str | None = None,
        **limits: Unpack[shapes.TenantChange],
    ) -> shapes.Tenant:
        """Create or re-create a tenant, or set the given limits if it exists."""
        return self._api.create("tenants", tenant=tenant, idempotency_key=idempotency_key, **limits)

    def list(self) -> Iterator[shapes.Tenant]:
        """List tenants by id, without removed ones."""
        return self._api.list("tenants")

    def report(self, *, month: str | None = None) -> shapes.TenantReport:
        """Return all tenants' deliveries in a month such as ``2026-10``, or in the last one."""
        return self._api.get("reports", "tenants", month=month)

    def get(self, tenant: OwnId) -> shapes.DetailedTenant:
        """Return a tenant with its backlog and failures, or the progress of its removal."""
        return self._api.get(*self._url_path_segments(tenant))

    def update(self, tenant: OwnId, **limits: Unpack[shapes.TenantChange]) -> shapes.Tenant:
        """Change the given name, limits, contacts or features. None clears one."""
        return self._api.patch(*self._url_path_segments(tenant), **limits)

    def delete(self, tenant: OwnId) -> None:
        """Remove a tenant and permanently erase its data. Workers finish the erasure."""
        self._api.delete(*self._url_path_segments(tenant))

    def pause(self, tenant: OwnId, *, reason: str | None = None) -> shapes.Tenant:
        """Hold a tenant's deliveries until it is resumed."""
        return self._api.post(*self._url_path_segments(tenant), "pause", reason=reason)

    def resume(self, tenant: OwnId, **choice: Unpack[shapes.Resuming]) -> shapes.Tenant:
        """Resume a paused tenant. ``waiting="discard"`` discards the held deliveries."""
        return self._api.post(*self._url_path_segments(tenant), "resume", **choice)

    def portal_link(
        self,
        tenant: OwnId,
        *,
        idempotency_key: str | None = None,
        **terms: Unpack[shapes.PortalTerms],
    ) -> shapes.PortalLink:
        """Create a link that logs in to the tenant's portal once."""
        return self._api.create(
            *self._url_path_segments(tenant),
            "portal-link",
            idempotency_key=idempotency_key,
            **terms,
        )

    def end_sessions(self, tenant: OwnId, **who: Unpack[shapes.PortalUser]) -> shapes.Tenant:
        """End the portal sessions and unused links of the tenant, or of one ``user``.

        The result is empty for a token that has the scope ``portal-links`` but not ``tenants``.
        """
        return self._api.post(*self._url_path_segments(tenant), "end-sessions", **who)

    @staticmethod
    def _url_path_segments(tenant: OwnId) -> tuple[str, ...]:
        return "tenants", *map(
            unquote, quote_tenant_for_url_path(check_tenant_id(tenant)).split("/")
        )


class Users(_ApiResourceBase):
    """Dashboard users."""

    def add(
        self, name: str, *, role: str, idempotency_key: str | None = None
    ) -> shapes.UserWithLogin:
        """Add a user. They set a password at ``login_url``, which is returned only once."""
        return self._api.create("users", name=name, role=role, idempotency_key=idempotency_key)

    def all(self) -> list[shapes.User]:
        """List users by name, including disabled ones."""
        return self._api.get("users")["data"]

    def get(self, user_id: ResourceId) -> shapes.UserWithSessions:
        """Return a user and their open sessions."""
        return self._api.get("users", user_id)

    def set_role(self, user_id: ResourceId, role: str) -> shapes.User:
        """Change a user's role and end their sessions."""
        return self._api.post("users", user_id, "set-role", role=role)

    def reset_password(
        self, user_id: ResourceId, *, idempotency_key: str | None = None
    ) -> shapes.UserWithLogin:
        """Clear a user's password. They set a new one at ``login_url``."""
        return self._api.create(
            "users",
            user_id,
            "reset-password",
            idempotency_key=idempotency_key,
        )

    def disable(self, user_id: ResourceId) -> shapes.User:
        """Disable a user immediately."""
        return self._api.post("users", user_id, "disable")

    def enable(self, user_id: ResourceId) -> shapes.User:
        """Enable a disabled user."""
        return self._api.post("users", user_id, "enable")

    def end_sessions(self, user_id: ResourceId, *, session_id: str | None = None) -> shapes.User:
        """End one or all of a user's sessions."""
        return self._api.post("users", user_id, "end-sessions", session_id=session_id)


class Tokens(_ApiResourceBase):
    """API tokens."""

    def create(
        self,
        name: str,
        *,
        role: str,
        idempotency_key: str | None = None,
        **terms: Unpack[shapes.TokenTerms],
    ) -> shapes.TokenWithText:
        """Create a token. Its secret text is returned only once."""
        return self._api.create(
            "tokens",
            name=name,
            role=role,
            idempotency_key=idempotency_key,
            **terms,
        )

    def all(self, *, tenant: OwnId | None = None) -> list[shapes.Token]:
        """List tokens, newest first, including revoked and expired ones."""
        return self._api.get("tokens", tenant=tenant)["data"]

    def revoke(self, token_id: ResourceId) -> shapes.RevokedToken:
        """Revoke a token immediately. Its ``children`` stay valid."""
        return self._api.post("tokens", token_id, "revoke")
