"""Statements on users, tokens and sessions, and on requests that are sent twice."""
