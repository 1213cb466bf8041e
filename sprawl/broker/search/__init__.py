"""Search the cluster and the cloud tier for an idempotency key. Start with ``key_search``."""
