"""The reference's diagram and tables of a delivery's states, moves and reasons."""

from markdown_tables import table

from fencepost.deliveries.reasons import REASON_BY_CODE
from fencepost.deliveries.states import CAUSES, MEANINGS, TRANSITIONS, Cause, State


def as_mermaid() -> str:
    """Draw the legal moves as a Mermaid state diagram, for docs/reference/architecture.md."""
    labels: dict[tuple[State, State], list[str]] = {}
    for (origin, cause), transition in TRANSITIONS.items():
        labels.setdefault((origin, transition.to), []).append(_word(cause))
    lines = ["stateDiagram-v2", "    [*] --> RECEIVED: publish"]
    lines += [
        f"    {origin} --> {to}: {', '.join(causes)}" for (origin, to), causes in labels.items()
    ]
    return "\n".join(lines)


def states() -> str:
    """Return the table of states and facts."""
    rows = (
        (f"`{word}`", "state" if word in set(State) else "in the trail", meaning)
        for word, meaning in MEANINGS.items()
    )
    return table(("Name", "Is", "Meaning"), rows)


def causes() -> str:
    """Render the table of causes and the trail rows they write."""
    rows = {cause: transition.rows for (_, cause), transition in TRANSITIONS.items()}
    lines = ["| | because | in the trail |", "|---|---|---|"]
    lines += [
        f"| {_word(cause)} | {because} | {' '.join(f'`{row}`' for row in rows[cause])} |"
        for cause, because in CAUSES.items()
    ]
    return "\n".join(lines)


def _word(cause: Cause) -> str:
    return cause.lower().replace("_", " ")


def reasons() -> str:
    """Return the table of reasons to fail or wait."""
    rows = (
        (
            f"`{code}`",
            each.detail,
            each.whose,
            each.end,
            f"`{each.alert}`" if each.alert else "none",
        )
        for code, each in REASON_BY_CODE.items()
    )
    return table(("Reason", "Meaning", "Whose", "The delivery", "Alert"), rows)
