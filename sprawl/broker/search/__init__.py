"""Search the cluster and the cloud tier for an idempotency key. Start with ``key_search``.

``job_records`` finds a job's dead letters and history.
"""
