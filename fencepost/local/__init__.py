"""The embedded PostgreSQL and child processes of ``fencepost up``."""
