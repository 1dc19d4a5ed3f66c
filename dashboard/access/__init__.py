"""What customers and bound tokens may reach and be told."""
