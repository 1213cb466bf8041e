"""How a node finds its cluster, joins it and rejoins after a restart.

Start with ``discovery``, which runs the ``bootstrap`` state machine; ``join_handler`` is the other
side. ``registration`` commits each boot to Raft, and ``resync`` recovers from a stale data
directory. ``split_brain`` and ``duplicate_id`` stop a node that must not run.
"""
