"""The file of ``apply`` and ``export``."""
