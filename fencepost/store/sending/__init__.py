"""Statements that workers run, from the fan-out to the end of a lease."""
