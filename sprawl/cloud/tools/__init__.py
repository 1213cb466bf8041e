"""Verify, query and restore a bucket without a running node.

Each ``sprawlctl tier`` command starts in ``verify``, ``sql`` or ``restore``.
"""
