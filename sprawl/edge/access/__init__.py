"""Decide who may send a request: authentication and origins.

Start with ``authentication``. ``origin`` rejects cross-origin requests, and limits destructive
operations to the node's host.
"""
