"""Judges an outbox table by its catalog: what stops the relay, and what deserves a warning."""
