"""The cloud tier: upload sealed log windows to an object store and read them back.

Start with ``tier.py``, whose components ``wiring`` constructs.

- ``plan`` schedules uploads, ``upload`` performs them, and ``commit`` records them in the log.
- ``read`` serves reads, and ``pressure`` responds to a filling disk.
- ``merge`` combines small segments, and ``cleanup`` rewrites and deletes them.
- ``store`` accesses S3, and ``connection`` and ``fencing`` check the bucket's owner.
- ``audit`` detects lost and archived objects, and the bucket rules that cause them.
- ``peer_handlers`` serves the requests of other nodes, and ``tools`` works without a node.

Terms:

- Segment: a Parquet object with messages. Its manifest lists offsets and checksums.
- Build: the segments and metadata objects created from one window, or by one merge.
- Cover, or upload watermark: the last sequence of a slot that is committed to the bucket.
- History id: a random id, stored in the log and the bucket, that ties the two together.
- Bucket identity: a cluster id followed by a history id, which nodes use to compare their buckets.

A node imports minio only in its worker process. Every store call has a deadline, and credentials
never appear in logs or errors. See docs/design/cloud.md.
"""
