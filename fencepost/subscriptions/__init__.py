"""Rules for subscriptions: their fields, URLs and signatures."""
