"""Apply retention and the disk limit, and reclaim space.

Start with ``maintenance``.
"""
