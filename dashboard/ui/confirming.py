"""Forms that confirm a number of events, and ask again if it has grown."""

from datetime import datetime

from flask import request

from fencepost.deliveries.filters import parse_non_negative_int, parse_time_bound
from fencepost.operations.accounts import Shown


def read_shown() -> Shown | None:
    """Return what the submitted form had shown. The macro ``ui.shown`` writes these fields."""
    number = parse_non_negative_int("count", request.form.get("count") or None)
    until = parse_time_bound("until", request.form.get("until") or None)
    if number is None:
        return None
    return Shown(number, until if isinstance(until, datetime) else None)
