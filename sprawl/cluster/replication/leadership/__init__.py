"""The parts of the replication state machine that change slot leaders and replica sets.

Start with ``elections``, which replaces failed leaders by the rules in ``replication.failover``.
``policy`` decides on voluntary moves, ``replica_placement`` on replica changes, and ``transfers``
executes both.

``preferred_leaders`` returns each slot to its preferred leader.
"""
