"""Statements on our own objects in the database: roles, grants, checks and removal."""
