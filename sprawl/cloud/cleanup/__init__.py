"""Delete and rewrite objects after retention or key compaction.

Start with ``janitor``, which deletes them, and ``reclaimer``, which has them rewritten.

The log decides which objects hold data. A listing can be stale, so an object that the cluster has
no record of is never deleted. Each fencing generation lists the *disposable* names: uploads and
merges that are announced but not committed, and segments that are being replaced or deleted.

| Step | Precondition |
|---|---|
| Move an upload to the trash | It is disposable and in no slot or permit, or its uploader abandoned it |
| Move a revision to the trash | A higher revision is committed in every slot |
| Move a merge's input to the trash | A merge record lists it, and no slot references it |
| Delete from the trash | Ownership, and 24 hours in the trash |
| Delete a segment | Ownership, and no readable record for 24 hours |
| Delete a receipts object | Ownership, and the expiry time in its key has passed |
"""
