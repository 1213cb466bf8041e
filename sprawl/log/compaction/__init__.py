"""Key compaction on disk and in the bucket.

Start with ``compactor``, which schedules passes. ``disk`` rewrites local windows, and the cloud
tier supplies the rewriter for the bucket.

A pass maps each key to its latest offset, and rewrites the windows or segments that have obsolete
records. These rules make any subset of its removals safe, so a pass needs no journal:

- A record is removed only if its successor is committed and stored in the same tier.
- A tombstone is removed only if a scan found no older record of its key, and no corruption.
- A scan stops at the last stable offset. It removes markers and aborted records.
- The last scanned record and batch stay, because they may define the partition's end offset.
"""
