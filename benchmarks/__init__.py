"""Benchmarks that compare volgraph with a peer measured in the same run: `python -m benchmarks`."""
