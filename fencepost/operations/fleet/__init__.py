"""The use cases of a fleet, and the part of each other use case that only a fleet runs."""
