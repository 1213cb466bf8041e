"""Decide what to upload and what to drop from disk.

Start with ``planner``.
"""
