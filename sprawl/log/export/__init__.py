"""Read the contents of a set of slots from the sealed log, for slot snapshots and backups.

``batches`` reads their entries, and ``states`` their checkpointed state. Both block, so call them
on pool threads.
"""
