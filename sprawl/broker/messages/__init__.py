"""Publish, read and look up messages from Python.

Clients' publishes and topic reads are served in Rust and never reach this package; start with
``publish``. ``lookup`` finds one message by id, and ``key_search`` by idempotency key.
"""
