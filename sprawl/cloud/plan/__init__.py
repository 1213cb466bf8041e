"""Decide what to upload and what to drop from disk.

Start with ``planner``. It decides uploads, drops and backoff. ``pipeline`` orders the steps,
``deferred_slots`` leaves out open transactions, and ``scheduler`` only drives them.
"""
