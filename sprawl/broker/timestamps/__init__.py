"""Search and expire records by their own timestamps. See docs/design/time-index.md.

Start with ``service``. ``index`` is a partition's tree of timestamp bounds, ``pages`` stores it,
``search`` scans the offsets that it selects, and ``retention`` applies age limits.
"""
