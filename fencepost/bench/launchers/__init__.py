"""Programs that run a worker for a benchmark. They are run by path, also by another release."""
