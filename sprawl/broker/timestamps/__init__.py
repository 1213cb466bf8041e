"""Search and expire records by their own timestamps.

Start with ``service``. ``index`` is a partition's tree of timestamp bounds, ``pages`` stores it,
``search`` scans the offsets that it selects, and ``retention`` applies age limits.

Windows and segments are indexed by append time, but record timestamps can be years older, in the
future or out of order. Each partition therefore has a time index, which divides its offsets into
spans with an upper bound of their timestamps. Its pages are records in the partition's slot, so
replication, snapshots and backups carry them.

A committed offset never gets another record, so a bound holds on every replica, in every tier, and
after any removal or merge. A missing or outdated span only makes a search read more. Bounds include
aborted and expired records, so both isolation levels share the index.
"""
