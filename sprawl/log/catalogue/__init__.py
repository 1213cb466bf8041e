"""The log's record of what is in the cloud tier.

Start with ``segments``. ``schema`` has its stored form, which ``reader`` queries and ``writer``
changes. ``manifest_records`` has the replicated form, which ``updates`` applies. ``bucket_identity``
has the ids that tie the log to a bucket.
"""
