"""The log's record of what is in the cloud tier.

Start with ``segments``. ``manifest_records`` has its stored form, and ``bucket_identity`` the ids
that tie the log to a bucket.
"""
