"""Delete and rewrite objects after retention or key compaction.

Start with ``janitor``, which deletes them, and ``reclaimer``, which has them rewritten.
"""
