"""Statements for Fencepost's own database objects: roles, grants, checks and removal."""
