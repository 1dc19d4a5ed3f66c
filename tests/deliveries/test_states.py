"""Invariants of the table of delivery state transitions."""

from itertools import product

import pytest
from delivery_tables import as_mermaid

from fencepost.deliveries.states import (
    CAUSES,
    FINISHED,
    TRANSITIONS,
    UNDER_LEASE,
    WAITING,
    Cause,
    State,
    causes_from,
    legal_moves,
    move,
)


def test_every_state_but_the_first_can_be_reached() -> None:
    reached = {found.to for found in TRANSITIONS.values()}
    assert reached == set(State) - {State.RECEIVED}


def test_waiting_held_and_finished_do_not_overlap_and_leave_only_received() -> None:
    assert not WAITING & UNDER_LEASE
    assert not WAITING & FINISHED
    assert not UNDER_LEASE & FINISHED
    assert set(State) - WAITING - UNDER_LEASE - FINISHED == {State.RECEIVED}


def test_only_a_claim_leads_into_the_held_states() -> None:
    ways_in = {
        (origin, cause)
        for (origin, cause), found in TRANSITIONS.items()
        if found.to in UNDER_LEASE and origin not in UNDER_LEASE
    }
    assert ways_in == {(State.ENCRYPTED, Cause.CLAIM), (State.RETRIED, Cause.CLAIM)}


def test_every_held_state_can_expire_so_that_no_crash_strands_a_delivery() -> None:
    for held in UNDER_LEASE:
        assert {Cause.EXPIRE, Cause.ABANDON} <= causes_from(held)


def test_transition_writes_its_new_state_as_the_last_trail_row() -> None:
    assert all(found.rows[-1] is found.to for found in TRANSITIONS.values())


def test_one_pair_of_states_always_writes_the_same_number_of_rows() -> None:
    # The database validates a transition by its two states and the increase of seq.
    rows: dict[tuple[State, State], set[int]] = {}
    for (origin, _), found in TRANSITIONS.items():
        rows.setdefault((origin, found.to), set()).add(len(found.rows))
    assert all(len(counts) == 1 for counts in rows.values())
    assert legal_moves() == {pair: counts.pop() for pair, counts in rows.items()}


def test_unlisted_transition_raises_key_error() -> None:
    for state, cause in set(product(State, Cause)) - set(TRANSITIONS):
        with pytest.raises(KeyError):
            move(state, cause)


def test_diagram_shows_every_transition() -> None:
    diagram = as_mermaid()
    for (origin, cause), found in TRANSITIONS.items():
        assert any(
            line.strip().startswith(f"{origin} --> {found.to}:")
            and cause.lower().replace("_", " ") in line
            for line in diagram.splitlines()
        )


def test_every_cause_is_explained_and_always_writes_the_same_rows() -> None:
    assert set(CAUSES) == set(Cause)
    for cause in Cause:
        assert len({found for (_, each), found in TRANSITIONS.items() if each is cause}) == 1
