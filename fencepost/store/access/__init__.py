"""Statements for users, tokens, sessions and the API's idempotency keys."""
