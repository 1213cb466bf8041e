"""Operator requests that change or inspect the cluster.

Start with ``operations``. ``drain`` transfers leadership away from a node, and ``removal`` removes
members, with ``quorum_recovery`` if most voters are lost. ``finalization`` completes an upgrade.
"""
