"""Rules without I/O: incidents, the health of subscriptions, alerts, and their messages."""
