"""Benchmarks of load balancing and forecasts. Run ``python -m bench.balancing --help``."""
