"""The local log: a write-ahead journal, log files and their index in LMDB.

Start with ``tier``, which creates the components, and see docs/design/storage.md. Each layer
imports only from those below it:

| Layer | Subject |
|---|---|
| ``startup``, ``snapshot``, ``tiering_source`` | Opening a log; its adapters for replication and the cloud tier |
| ``full_compaction`` | Erasing all removed messages on request |
| ``tier``, ``export`` | Wiring, start and stop; reading whole slots for snapshots and backups |
| ``slot_drop``, ``stats`` | Removing a slot that has moved away; statistics |
| ``compaction`` | Key compaction |
| ``cleanup`` | Retention, window deletion, cleaning and the disk limit |
| ``blocking_transactions``, ``pruning`` | Open transactions that hold space; the interface to batches that version 0.1.0 pruned |
| ``read`` | Reads of messages that have left memory |
| ``seal``, ``repair`` | Creating windows; replacing corrupt entries with copies from peers |
| ``open_log`` | The store, threads and integrity checks that the layers above share |
| ``recovery`` | Verification at startup and in the background, and loading the engine |
| ``catalogue`` | The record of what is in the cloud tier |
| ``checkpoint`` | The state that outlives a window |
| ``index`` | Windows and their indexes |
| ``store`` | Payloads, indexes and state records on disk; the journal and the committer |

A position (LSN) is a byte offset in this node's log. An entry is a header followed by one batch. A
window is a sealed, indexed range of the log. A state record is a named, checksummed value stored
beside the log. An unreadable log is never silently replaced by an empty one.
"""
