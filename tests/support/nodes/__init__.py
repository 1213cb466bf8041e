"""Real nodes as child processes.

``process.NodeProcess`` is one node, and the ``nodes`` fixture in ``cluster`` creates several.
``three_nodes`` starts a cluster with predictable leaders, and ``sharded`` starts one with the default
placement. ``launcher`` passes exact arguments, for tests of startup.
``variants`` has the patched nodes that ``NodeProcess.program`` selects.
"""
