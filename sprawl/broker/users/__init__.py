"""The users that are stored in the cluster.

A user is one record in the coordinator's slot of ``$sys.subscriptions``. Any node computes a change
from its own copy (``directory``), and the ``coordinator`` commits it as a compare-and-swap. A
change of up to 1 MiB is one log entry, but a crash can leave a larger one applied to only some of
its users. If the auth file has the same name, the file applies, so its admin needs no quorum.

Each node keeps a copy in memory (``cache``). The metadata broadcast is not used, because its stored
copy would contain the users that were revoked while the node was down.
"""
