"""The way of an event: ``fanout``, ``claim``, ``prepare``, ``start``, ``send`` and ``settle``."""
