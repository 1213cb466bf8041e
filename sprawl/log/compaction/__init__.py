"""Key compaction on disk and in the bucket. See docs/design/compaction.md."""
