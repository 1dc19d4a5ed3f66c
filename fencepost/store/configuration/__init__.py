"""Statements on subscriptions, tenants, event types and keys."""
