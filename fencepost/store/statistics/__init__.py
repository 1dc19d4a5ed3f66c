"""Statements that keep and read the rollups, and count the backlog."""
