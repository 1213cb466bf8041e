"""Microbenchmarks, a load generator and comparisons with other brokers.

README.md is the index. This package is not distributed.
"""
