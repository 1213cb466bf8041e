"""Requests between a subscription's owner and its shards.

Start with ``messages``.
"""
