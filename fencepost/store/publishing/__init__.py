"""Statements that publish events and check their payloads."""
