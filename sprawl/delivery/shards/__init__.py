"""A partition leader's part of each subscription: progress and retention holds.

Start with ``service``.
"""
