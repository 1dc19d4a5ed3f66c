"""Statements on incidents, and on the alerts, notices and mail that follow from them."""
