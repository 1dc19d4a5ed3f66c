"""The benchmark behind ``fencepost bench``."""
