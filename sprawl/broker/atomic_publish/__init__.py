"""Transactions in one request (``POST /v1/transactions``); see docs/design/transactions.md.

| Module | Job |
|---|---|
| ``publisher`` | Validates a request on the node that received it. Start here |
| ``group_commit`` | Queues concurrent requests, and retries those that a transaction left out |
| ``shared_transaction`` | Runs one transaction for a group of requests |
| ``writer``, ``appender`` | Send its batches to the partition leaders, and store them there |
| ``standalone`` | Writes all of that in one commit, on a node without replicas |
| ``responses`` | Responds to each request once its messages are readable |
| ``request``, ``batches`` | A request, and the messages of requests by partition |
"""
