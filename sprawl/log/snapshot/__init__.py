"""Export and install snapshots of single slots, for replicas.

Start with ``messages``, then ``export`` and ``install``.
"""
