"""Repair the corrupt entries of a replica's log from the copies on other nodes.

Start with ``service``, which replication calls. ``batches`` repairs a running log in place, and
``quarantined_log`` one that failed at startup.
"""
