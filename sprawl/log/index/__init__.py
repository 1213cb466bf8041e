"""The indexes of sealed windows: lookups, rebuilding, floors and the registry of corruption.

Start with ``windows``.
"""
