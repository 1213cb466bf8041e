"""Serve a node's part of a backup. ``sprawl.backup`` has the other side.

Start with ``protocol``.
"""
