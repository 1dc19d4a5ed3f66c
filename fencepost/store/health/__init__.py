"""Statements for incidents, and for the alerts, notices and mail that they cause."""
