"""The requests that read a partition. Start at ``fetch`` for records and ``offsets`` for positions.

``time_search`` and its cache, ``time_index``, find a record by timestamp for ListOffsets.
"""
