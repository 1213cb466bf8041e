"""HTTP calls and scenarios for real nodes.

Start with ``calls`` for a cluster, where requests are retried during leader changes, and with
``tiers`` for a single node. ``subscriptions`` and ``queues`` are the same pair for subscriptions.
``raw_socket`` and ``raw_http`` send exact bytes. The other modules cover one feature each.
"""
