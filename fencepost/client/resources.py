"""The things of the API, each with what can be done to it."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta
from typing import Final, TypeAlias, Unpack
from uuid import UUID

from fencepost import shapes
from fencepost.client.connection import Connection
from fencepost.deliveries.filters import moment_texts
from fencepost.shapes.filters import DeadTraits, DeliveryTraits
from fencepost.shapes.people import TokenTerms
from fencepost.shapes.replays import Order
from fencepost.shapes.subscriptions import SubscriptionChange, Terms

Id: TypeAlias = UUID | str
Bound: TypeAlias = datetime | timedelta | str | None
"""A moment, or how long ago; text as the API reads it."""

_FINISHED: Final = frozenset({"CANCELLED", "DONE", "FAILED"})
_BETWEEN_LOOKS: Final = 0.5


def scope(
    since: Bound, until: Bound, traits: Mapping[str, object] | None = None
) -> dict[str, object]:
    """Write a filter as the API takes it."""
    bounds = {"from": since, "to": until}
    texts = {
        name: bound if isinstance(bound, str) else moment_texts(bound)[0]
        for name, bound in bounds.items()
        if bound is not None
    }
    return {**texts, **(traits or {})}


class Deliveries:
    """Events on their way to subscriptions."""

    def __init__(self, connection: Connection) -> None:
        self._to = connection

    def list(
        self, *, since: Bound = None, until: Bound = None, **traits: Unpack[DeliveryTraits]
    ) -> Iterator[shapes.Delivery]:
        """List deliveries, the newest first: ``list(state="dlq", since=timedelta(hours=1))``."""
        return self._to.list(shapes.Delivery, "deliveries", **scope(since, until, traits))

    def causes(
        self, *, since: Bound = None, until: Bound = None, **traits: Unpack[DeadTraits]
    ) -> shapes.DeadGroups:
        """Group the dead letters by what they died of."""
        return self._to.get(shapes.DeadGroups, "dlq", **scope(since, until, traits))

    def get(self, delivery_id: Id) -> shapes.Delivery:
        """Give one delivery."""
        return self._to.get(shapes.Delivery, "deliveries", delivery_id)

    def timeline(self, delivery_id: Id) -> shapes.Timeline:
        """Tell what happened to a delivery, and why it stands where it does."""
        return self._to.get(shapes.Timeline, "deliveries", delivery_id, "timeline")

    def attempt(self, delivery_id: Id, number: int) -> shapes.Attempt:
        """Give one of its requests, with the answer where one was kept."""
        return self._to.get(shapes.Attempt, "deliveries", delivery_id, "attempts", number)

    def reveal_payload(self, delivery_id: Id) -> shapes.Payload:
        """Give the payload as it was published; the operator log says who asked."""
        return self._to.post(shapes.Payload, "deliveries", delivery_id, "payload", "reveal")

    def replay(self, delivery_id: Id, *, reason: str | None = None) -> shapes.Delivery:
        """Send a delivery again."""
        return self._to.post(shapes.Delivery, "deliveries", delivery_id, "replay", reason=reason)

    def discard(self, delivery_id: Id, *, reason: str | None = None) -> shapes.Delivery:
        """Give a delivery up."""
        return self._to.post(shapes.Delivery, "deliveries", delivery_id, "discard", reason=reason)


class Replays:
    """Many deliveries sent again: drafted, counted, then started."""

    def __init__(self, connection: Connection) -> None:
        self._to = connection

    def draft(
        self,
        *,
        reason: str | None = None,
        rate_per_second: float | None = None,
        order: Order | None = None,
        since: Bound = None,
        until: Bound = None,
        **traits: Unpack[DeliveryTraits],
    ) -> shapes.DetailedReplay:
        """Fix what would be sent again, and count it; without ``state`` the dead letters."""
        return self._to.post(
            shapes.DetailedReplay,
            "replays",
            filter=scope(since, until, traits),
            reason=reason,
            rate_per_second=rate_per_second,
            order=order,
        )

    def start(
        self, replay_id: Id, *, reason: str | None = None, confirm: int | None = None
    ) -> shapes.Replay:
        """Start a draft. It needs a reason, given here or there; ``confirm`` its ``eligible``."""
        return self._to.post(
            shapes.Replay, "replays", replay_id, "start", reason=reason, confirm=confirm
        )

    def list(self) -> Iterator[shapes.Replay]:
        """List replays, the newest first, without drafts."""
        return self._to.list(shapes.Replay, "replays")

    def get(self, replay_id: Id) -> shapes.DetailedReplay:
        """Give a replay as it stands."""
        return self._to.get(shapes.DetailedReplay, "replays", replay_id)

    def pause(self, replay_id: Id) -> shapes.Replay:
        """Stop requeueing for now."""
        return self._to.post(shapes.Replay, "replays", replay_id, "pause")

    def resume(self, replay_id: Id) -> shapes.Replay:
        """Go on with a paused replay."""
        return self._to.post(shapes.Replay, "replays", replay_id, "resume")

    def cancel(self, replay_id: Id) -> shapes.Replay:
        """End a replay, or drop a draft."""
        return self._to.post(shapes.Replay, "replays", replay_id, "cancel")

    def wait(self, replay_id: Id, *, timeout: float) -> shapes.DetailedReplay:
        """Wait until a replay has requeued all that it will.

        Args:
            replay_id: of a started one.
            timeout: seconds.

        Raises:
            TimeoutError: it goes on.
        """
        ends = time.monotonic() + timeout
        while (found := self.get(replay_id))["state"] not in _FINISHED:
            if time.monotonic() > ends:
                raise TimeoutError(f"replay {replay_id} is {found['state']} after {timeout:g} s")
            threading.Event().wait(_BETWEEN_LOOKS)
        return found


class Discards:
    """Many deliveries given up: drafted, counted, then started."""

    def __init__(self, connection: Connection) -> None:
        self._to = connection

    def draft(
        self,
        *,
        reason: str | None = None,
        since: Bound = None,
        until: Bound = None,
        **traits: Unpack[DeliveryTraits],
    ) -> shapes.Discard:
        """Fix what would be given up, and count it; without ``state`` the dead letters."""
        filter_ = scope(since, until, traits)
        return self._to.post(shapes.Discard, "discards", filter=filter_, reason=reason)

    def start(
        self, discard_id: Id, *, reason: str | None = None, confirm: int | None = None
    ) -> shapes.Discard:
        """Start a draft. It needs a reason, given here or there; ``confirm`` its ``eligible``."""
        return self._to.post(
            shapes.Discard, "discards", discard_id, "start", reason=reason, confirm=confirm
        )

    def list(self) -> Iterator[shapes.Discard]:
        """List discards, the newest first, without drafts."""
        return self._to.list(shapes.Discard, "discards")

    def get(self, discard_id: Id) -> shapes.Discard:
        """Give a discard as it stands."""
        return self._to.get(shapes.Discard, "discards", discard_id)

    def cancel(self, discard_id: Id) -> shapes.Discard:
        """End a discard, or drop a draft."""
        return self._to.post(shapes.Discard, "discards", discard_id, "cancel")


class Subscriptions:
    """Endpoints, and what they receive."""

    def __init__(self, connection: Connection) -> None:
        self._to = connection

    def create(
        self, name: str, url: str, *, secret: str | None = None, **terms: Unpack[Terms]
    ) -> shapes.SubscriptionWithSecret:
        """Add a subscription; its signing secret is in this answer alone."""
        return self._to.post(
            shapes.SubscriptionWithSecret,
            "subscriptions",
            name=name,
            url=url,
            secret=secret,
            **terms,
        )

    def list(self) -> Iterator[shapes.Subscription]:
        """List subscriptions, the newest first."""
        return self._to.list(shapes.Subscription, "subscriptions")

    def get(self, subscription_id: Id) -> shapes.Subscription:
        """Give one subscription."""
        return self._to.get(shapes.Subscription, "subscriptions", subscription_id)

    def update(
        self, subscription_id: Id, **change: Unpack[SubscriptionChange]
    ) -> shapes.Subscription:
        """Change what is named; None gives it its default."""
        return self._to.patch(shapes.Subscription, "subscriptions", subscription_id, **change)

    def delete(self, subscription_id: Id) -> None:
        """Remove a subscription: what waits for it is dead-lettered, its history stays."""
        self._to.delete("subscriptions", subscription_id)

    def pause(self, subscription_id: Id, *, reason: str | None = None) -> shapes.Subscription:
        """Hold its deliveries until it is resumed."""
        place = ("subscriptions", subscription_id, "pause")
        return self._to.post(shapes.Subscription, *place, reason=reason)

    def resume(self, subscription_id: Id) -> shapes.Subscription:
        """Send what was held, and what comes."""
        return self._to.post(shapes.Subscription, "subscriptions", subscription_id, "resume")

    def rotate_secret(
        self, subscription_id: Id, *, overlap: timedelta | None = None
    ) -> shapes.SubscriptionWithSecret:
        """Make a new signing secret; the old one signs too for ``overlap``, or a day."""
        seconds = None if overlap is None else overlap.total_seconds()
        place = ("subscriptions", subscription_id, "rotate-secret")
        return self._to.post(shapes.SubscriptionWithSecret, *place, overlap_seconds=seconds)

    def revoke_secret(self, subscription_id: Id) -> shapes.RevokedSecrets:
        """End the secrets that a rotation left valid."""
        place = ("subscriptions", subscription_id, "revoke-secret")
        return self._to.post(shapes.RevokedSecrets, *place)

    def test(self, subscription_id: Id) -> shapes.Published:
        """Publish an event that this subscription alone receives."""
        return self._to.post(shapes.Published, "subscriptions", subscription_id, "test")


# Who may use a Fencepost: people, and programs with their tokens.


class Users:
    """People who may log in to the dashboard."""

    def __init__(self, connection: Connection) -> None:
        self._to = connection

    def add(self, name: str, *, role: str) -> shapes.UserWithLogin:
        """Add a user; ``login_url``, in this answer alone, lets them in to choose a password."""
        return self._to.post(shapes.UserWithLogin, "users", name=name, role=role)

    def all(self) -> list[shapes.User]:
        """List everybody by name, disabled ones too."""
        return self._to.get(shapes.Listing[shapes.User], "users")["data"]

    def get(self, user_id: Id) -> shapes.UserWithSessions:
        """Give one user, and where they are logged in."""
        return self._to.get(shapes.UserWithSessions, "users", user_id)

    def set_role(self, user_id: Id, role: str) -> shapes.User:
        """Give a user another role, and log them out everywhere."""
        return self._to.post(shapes.User, "users", user_id, "set-role", role=role)

    def reset_password(self, user_id: Id) -> shapes.UserWithLogin:
        """Take a user's password away; ``login_url`` lets them choose another."""
        return self._to.post(shapes.UserWithLogin, "users", user_id, "reset-password")

    def disable(self, user_id: Id) -> shapes.User:
        """Shut a user out at once."""
        return self._to.post(shapes.User, "users", user_id, "disable")

    def enable(self, user_id: Id) -> shapes.User:
        """Let a disabled user in again."""
        return self._to.post(shapes.User, "users", user_id, "enable")

    def end_sessions(self, user_id: Id, *, session_id: str | None = None) -> shapes.User:
        """Log a user out of one browser, or of all."""
        return self._to.post(shapes.User, "users", user_id, "end-sessions", session_id=session_id)


class Tokens:
    """What programs use the API with."""

    def __init__(self, connection: Connection) -> None:
        self._to = connection

    def create(self, name: str, *, role: str, **terms: Unpack[TokenTerms]) -> shapes.TokenWithText:
        """Make a token; its text is in this answer alone."""
        return self._to.post(shapes.TokenWithText, "tokens", name=name, role=role, **terms)

    def all(self) -> list[shapes.Token]:
        """List all tokens, the newest first, revoked and expired ones too."""
        return self._to.get(shapes.Listing[shapes.Token], "tokens")["data"]

    def revoke(self, token_id: Id) -> shapes.Token:
        """End a token at once."""
        return self._to.post(shapes.Token, "tokens", token_id, "revoke")
