"""Microbenchmarks, a load generator and comparisons with other brokers.

Results are written to ``perf/results``. This package is not distributed.
"""
