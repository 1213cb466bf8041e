"""Report storage usage (``usage``), and move data or reclaim space on request (``maintenance``).

``compaction`` drives a full compaction of the cluster, and ``compaction_worker`` runs a node's part.
``history_purge`` removes the history of purged jobs, and ``state_cleanup`` their other state.
"""
