"""Programs that run a worker for a benchmark. They are run by path, also with 0.7.0's Python."""
