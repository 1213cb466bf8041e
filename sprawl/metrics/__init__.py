"""Metric definitions, system sampling, and Prometheus and OpenMetrics exposition.

A value that was not measured is omitted. Metric names start with ``sprawl_`` and never change their
meaning.
"""
