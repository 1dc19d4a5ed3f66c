"""Formats the health of subscriptions and tenants for the terminal."""

from collections.abc import Mapping

from fencepost.health.diagnosis import DOWN_OR_RESTING_NOTE, HealthDiagnosis
from fencepost.models import Subscription, Tenant


def health_as_one_word(subject: Subscription | Tenant, diagnosis: HealthDiagnosis | None) -> str:
    """Return the health of a subscription or tenant as one word, for a table."""
    if subject.removed_at:
        return "removing" if subject.state == "removing" else "removed"
    if diagnosis is None:
        return "unknown"
    return "off" if diagnosis.is_turned_off else diagnosis.health


def with_health_and_problems(
    facts: Mapping[str, object], diagnosis: HealthDiagnosis | None
) -> dict[str, object]:
    """Prepare an API object for display: health replaces state, and problems become text."""
    if diagnosis is None:
        return {**facts, "problems": None}
    problems = "; ".join(
        f"{each.detail} ({each.reason.advice_for_operator})" for each in diagnosis.problems
    )
    if diagnosis.is_down:
        problems += f". {DOWN_OR_RESTING_NOTE}"
    health = "off" if diagnosis.is_turned_off else diagnosis.health
    return {**facts, "state": None, "health": health, "problems": problems or None}
