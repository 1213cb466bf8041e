"""Code that only the data and the peers of earlier releases need.

Each module can be deleted once its release is no longer supported. Only the node, the operator
and the commands import them; the packages below see at most an interface. Before ``pruning`` is
deleted, backups must fetch corrupt batches through ``sprawl.log.repair``, which 0.2.0 does not serve.

| Module | Needed for |
|---|---|
| ``lmdb_log`` | Logs of formats 1 to 6, and backups of format 1 |
| ``subscription_records`` | Subscription records without a slot prefix |
| ``pruning`` | The directories of a 0.1.0 cluster that pruned old batches; corrupt batches in a backup |
| ``caller_marker`` | A node of 0.5.0 or earlier that waits for the cluster that expects it |
"""
