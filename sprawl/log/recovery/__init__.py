"""Verify the stored log, at startup and in the background.

Start with ``scan``.
"""
