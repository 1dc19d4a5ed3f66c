"""Statements on past events and deliveries: lists, timelines, retention and the audit log."""
