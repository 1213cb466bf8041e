"""Test doubles and in-process harnesses, for tests that start no node process.

HTTP handlers run on ``plain_node``, clients on ``flaky_server``, and subscriptions on ``delivery``.
The cluster protocols have one harness each: ``gossip_network``,
``linked_nodes``, ``replication_nodes``, ``load_world`` (balancing) and ``two_nodes`` (forwarding).
"""
