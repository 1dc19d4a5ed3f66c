"""Rules for deliveries: states, retries, timelines and filters. No I/O."""
