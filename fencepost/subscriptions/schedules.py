"""A subscription's retry schedule: what it asks for, and the four fields that are stored for that.

A schedule lasts three days, unless the subscription asks for a number of attempts. Only then is it
without a preset. Delays of its own replace those of ``three-days``, and nothing else of it.
"""

from collections.abc import Mapping
from typing import Any, Final

from fencepost.deliveries.retry import RETRY_PRESETS
from fencepost.errors import InvalidInputError
from fencepost.subscriptions.options import (
    BACKOFF_FIELDS,
    MAX_ATTEMPTS_UPPER_BOUND,
    OPTIONS_BY_NAME,
    SCHEDULE_FIELDS,
    THREE_DAYS,
    SendingOptions,
)

_DEFAULT_DELAYS: Final = {
    name: OPTIONS_BY_NAME[name].default for name in ("backoff_base_seconds", "backoff_cap_seconds")
}
_DELAYS_OF_THREE_DAYS: Final = {
    "backoff_base_seconds": RETRY_PRESETS[THREE_DAYS].delays[0].total_seconds(),
    "backoff_cap_seconds": RETRY_PRESETS[THREE_DAYS].delays[-1].total_seconds(),
}


def resolve(
    fields: Mapping[str, Any], default_preset: str, old: SendingOptions | None = None
) -> dict[str, Any]:
    """Return the ``SCHEDULE_FIELDS`` of a new subscription, or those of ``old`` after an edit.

    An edit that names a preset starts from that. Any other keeps what it leaves out.
    """
    given = {
        name: None if fields[name] is None else OPTIONS_BY_NAME[name].kind.check(name, fields[name])
        for name in SCHEDULE_FIELDS
        if name in fields
    }
    kept = {}
    if old and not given.get("retry_preset"):
        if given.items() <= stored(old).items():
            return stored(old)
        kept = asked_for(old)
        if any(map(given.get, BACKOFF_FIELDS)):
            kept.pop("retry_preset", None)
    asked = {name: value for name, value in (kept | given).items() if value is not None}
    return _complete(asked, default_preset)


def _complete(asked: Mapping[str, Any], default_preset: str) -> dict[str, Any]:
    own_delays = {name: asked[name] for name in _DEFAULT_DELAYS if name in asked}
    delays = _DEFAULT_DELAYS | own_delays
    if "max_attempts" in asked and "retry_preset" not in asked:
        return {"retry_preset": None, "max_attempts": asked["max_attempts"], **delays}
    preset = asked.get("retry_preset", THREE_DAYS if own_delays else default_preset)
    usual_attempts = attempts = RETRY_PRESETS[preset].max_attempts
    if preset == THREE_DAYS and not own_delays:
        delays = _DELAYS_OF_THREE_DAYS
    elif preset == THREE_DAYS and delays != _DELAYS_OF_THREE_DAYS:
        attempts = MAX_ATTEMPTS_UPPER_BOUND
    if asked.get("max_attempts", attempts) not in {attempts, usual_attempts}:
        raise InvalidInputError(
            "max_attempts",
            f"max_attempts: {preset} makes up to {attempts} attempts;"
            " leave it out, or set retry_preset to null",
        )
    return {"retry_preset": preset, "max_attempts": attempts, **delays}


def stored(options: SendingOptions) -> dict[str, Any]:
    """Return a subscription's ``SCHEDULE_FIELDS``."""
    return {name: getattr(options, name) for name in SCHEDULE_FIELDS}


def asked_for(options: SendingOptions) -> dict[str, Any]:
    """Return the fields that give a new subscription this schedule, in any installation."""
    delays = {name: getattr(options, name) for name in _DEFAULT_DELAYS}
    if options.retry_preset == THREE_DAYS and delays == _DELAYS_OF_THREE_DAYS:
        return {"retry_preset": THREE_DAYS}
    own_delays = {name: value for name, value in delays.items() if value != _DEFAULT_DELAYS[name]}
    if options.retry_preset == THREE_DAYS:
        return own_delays or delays
    length = "retry_preset" if options.retry_preset else "max_attempts"
    return {length: getattr(options, length), **own_delays}
