"""Microbenchmarks of individual operations."""
