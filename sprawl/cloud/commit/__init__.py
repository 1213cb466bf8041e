"""Record uploads in the log, and keep the bucket's metadata current.

Start with ``recorder``.
"""
