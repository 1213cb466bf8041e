"""Publish, read and look up messages from Python.

Clients' publishes and topic reads are served in Rust and never reach this package. ``publish`` and
``read`` are for the node's own use, such as dead letters. ``lookup`` finds one local message by id,
and ``history_record`` decodes the records of a job history.
"""
