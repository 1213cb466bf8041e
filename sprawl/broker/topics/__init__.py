"""Create, configure, look up, delete and purge topics.

``config`` and ``deletion`` change a topic on the node that leads it. ``lookup`` reads the local
metadata, and ``stats`` adds the current offsets from other leaders.
"""
