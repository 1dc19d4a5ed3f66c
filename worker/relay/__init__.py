"""Relays the outbox tables of sources: one thread for each source whose lease this worker has."""
