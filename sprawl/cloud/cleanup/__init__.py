"""Delete and rewrite objects after retention or key compaction.

Start with ``janitor``.
"""
