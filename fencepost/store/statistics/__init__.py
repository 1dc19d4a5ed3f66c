"""Statements that maintain and read the rollups, and count the backlog."""
