"""The dashboard's connections: pools, transactions and read-only models."""
