"""Benchmarks of the Python client. Run them with `python -m kvtier.bench`."""
