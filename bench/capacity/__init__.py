"""Benchmarks of the capacity estimates. Run ``python -m bench.capacity --help``."""
