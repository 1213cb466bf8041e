"""Measure deduplication for longer than its ten-minute window: ``python -m bench.keys``.

``keys`` sends single publishes of 128 bytes on 64 connections to a node with default settings, each
with a new idempotency key. ``value`` is their rate relative to publishes without keys, which run on
another node for a sixth of the time. ``bytes_per_key`` is the difference between the two nodes'
peak anonymous memory, divided by the keys published. ``bytes_per_live_key`` divides it by the most
keys remembered at once. The row needs about 10 GB of disk.

``producer-python`` and ``producer-js`` run an official producer with its defaults, on a topic that
retains 1 GiB. ``value`` is the rate in the last twelfth of the run relative to the first.

Each row runs for 12 minutes, or for ``--minutes``. A shorter run overstates the
memory per key, because the keys of the unsealed log have a fixed cost.
"""
