"""Construct the cloud tier's components in three groups, and run their background jobs.

``connection`` has what the others share. ``uploads`` moves windows to the bucket, and
``maintenance`` rewrites and deletes committed segments.
"""
