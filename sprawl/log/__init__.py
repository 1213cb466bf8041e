"""The on-disk log: a write-ahead journal in front of LMDB, both written by one committer thread.

Start with ``tier.py``, which wires the components together, and ``startup.py``, which recovers
them. See docs/design/storage.md.

Terms: a position (LSN) is a byte offset in this node's log. An entry, or envelope, is a header
followed by one batch. A fragment, or piece, is one LMDB value of log bytes. A window is a sealed
range of the log, and its index is also called its block. A state record is a named, checksummed
value stored beside the log. A low offset is a partition's log start offset.

Only ``store.py`` imports lmdb. A commit is one journal record or one transaction and is synced when
it returns. A read transaction never outlives the call that opened it. An unreadable log is never
silently replaced by an empty one.
"""
