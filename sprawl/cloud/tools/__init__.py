"""Verify, query and restore a bucket without a running node.

Each ``sprawlctl tier`` command starts in ``verify``, ``sql`` or ``restore``. ``listing`` decides
which segments they read. Backups share ``concurrency`` and ``progress``.
"""
