"""What ``fencepost demo`` adds to ``fencepost up``: customers, a history and a frozen worker."""
