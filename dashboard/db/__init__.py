"""The dashboard's connections: pools, read-only models, and the nodes of a fleet."""
