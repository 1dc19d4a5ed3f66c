"""Reads another sender's endpoints, and writes them as a file for ``apply``."""
