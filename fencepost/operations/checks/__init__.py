"""Checks of an installation, by subject. Each yields findings with a suggested fix."""
