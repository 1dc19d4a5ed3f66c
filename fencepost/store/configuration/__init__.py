"""Statements for subscriptions, tenants, event types and keys."""
