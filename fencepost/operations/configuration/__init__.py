"""The configuration file that ``fencepost apply`` reads and ``fencepost export`` writes."""
