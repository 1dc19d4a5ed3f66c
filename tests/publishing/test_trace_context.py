"""The rules of W3C Trace Context."""

import pytest

from fencepost import traces
from fencepost.traces import Trace
from support.samples import INVALID, TRACE, VALID

PARENT = VALID[0]


def entries(count, length=1):
    return ",".join(f"k{n}={'v' * length}" for n in range(count))


@pytest.mark.parametrize("value", VALID)
def test_valid_traceparent_is_accepted(value):
    assert traces.parse(value) == traces.from_outbox(value) == Trace(value[:55])
    assert traces.extract_trace_id(value) == TRACE


@pytest.mark.parametrize("value", [*INVALID, None, 7.5])
def test_invalid_traceparent_is_ignored_with_its_tracestate(value):
    assert traces.parse(value, "a=1") is None


@pytest.mark.parametrize(
    ("flags", "sent"), [("00", "00"), ("01", "01"), ("02", "02"), ("ff", "03")]
)
def test_traceparent_is_sent_as_version_00_with_only_known_flags(flags, sent):
    assert Trace(f"cc{PARENT[2:-2]}{flags}").headers() == {"traceparent": PARENT[:-2] + sent}


STATES = {
    "order": ("z=1,7@a=x:y;z,a_-*/= 1", "z=1,7@a=x:y;z,a_-*/= 1"),
    "white space": (" a=1 ,,\t, b=2\t", "a=1,b=2"),
    "empty": (" , ", None),
    "no text": (b"a=1", None),
    "invalid entries": ("A=1,@b=1,c,d=,e==,f=ü,g=1\n,h=\0,i=\udc80,j =1,k=1", "k=1"),
    "repeated key": ("a=1,b=2,a=3", "a=1,b=2"),
    "longest entry": (f"{'k' * 256}={'v' * 256}",) * 2,
    "longer entries": (f"{'k' * 257}=1,a={'v' * 257}", None),
    "too many": (entries(33), entries(32)),
    "long ones go first": (f"a={'v' * 200},{entries(11, 100)}", entries(9, 100)),
    "huge": ("a=1," * 3000, None),
}


@pytest.mark.parametrize("name", STATES)
def test_tracestate_keeps_only_valid_entries_within_the_limits(name):
    given, kept = STATES[name]
    assert traces.parse(PARENT, given) == Trace(PARENT, kept)
