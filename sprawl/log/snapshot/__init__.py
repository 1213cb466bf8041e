"""Export and install snapshots of single slots, for replicas.

Start with ``messages``, then ``export`` and ``install``. ``export`` reads a snapshot's pages, and
``install`` writes them.
"""
