"""Verify the stored log, at startup and in the background, and load it into the engine.

Start with ``restore``, which runs the steps of startup. ``scan`` verifies the log for it, and
``scrub`` does so while the node runs.

``tail`` finds the last commits before a crash.
"""
