"""Read and convert the stored data of earlier releases.

Only the node and the commands import these modules; the packages below see at most an interface.

| Module | Needed for |
|---|---|
| ``lmdb_log`` | Logs of formats 1 to 6, and backups of format 1 |
| ``credential_traces`` | Logs whose directory does not record its authentication |
| ``subscription_records`` | Subscription records without a slot prefix |
| ``pruning`` | The directories of a 0.1.0 cluster that pruned old batches; corrupt batches in a backup |
| ``caller_marker`` | A node of 0.5.0 or earlier that waits for the cluster that expects it |
"""
