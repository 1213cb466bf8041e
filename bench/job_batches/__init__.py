"""Benchmarks of job batches: ``python -m bench.job_batches``."""
