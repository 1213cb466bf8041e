"""Benchmarks of throughput against cluster size. Run ``python -m bench.scaling --help``."""
