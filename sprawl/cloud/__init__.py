"""The cloud tier: upload sealed log windows to an object store and read them back.

Start with ``tier.py``, whose components ``wiring`` constructs. ``plan`` schedules uploads, ``upload``
performs them, ``commit`` records them in the log, and ``read`` serves reads. ``cleanup`` rewrites
and deletes objects, and ``pressure`` responds to a filling disk. ``store`` accesses S3,
``connection`` and ``fencing`` check the bucket's owner, and ``tools`` works without a node.

Terms:

- Segment: a Parquet object with messages. Its manifest lists offsets and checksums.
- Build: the segments and metadata objects created from one window.
- Cover, or upload watermark: the last sequence of a slot that is committed to the bucket.
- History id: a random id, stored in the log and the bucket, that ties the two together.
- Claim: a cluster id followed by a history id, which nodes use to compare their buckets.

A node imports minio only in its worker process. Every store call has a deadline, and credentials
never appear in logs or errors. See docs/design/cloud.md.
"""
