"""Key compaction on disk and in the bucket. See docs/design/compaction.md.

Start with ``compactor``, which schedules passes. ``disk`` rewrites local windows, and the cloud
tier supplies the rewriter for the bucket.
"""
