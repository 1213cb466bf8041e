"""Serve reads of messages that are only in the bucket.

Start with ``reader``.
"""
