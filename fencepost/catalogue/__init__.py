"""The catalogue of event types: its entries, their JSON Schemas, and their import."""
