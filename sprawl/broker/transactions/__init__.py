"""Transactions. Start with ``service``; see docs/design/transactions.md.

``coordinator`` and ``marker_sender`` run on the leader of a transactional id's slot. ``participant``
and ``monitor`` run on the leaders of its partitions and consumer groups. ``idempotency_keys``
deduplicates HTTP transactions with their stored ``receipts``.

The state machine is in ``sprawl.delivery.transactions``, the Kafka APIs in
``sprawl.kafka.transactions``, and the HTTP API in ``sprawl.broker.atomic_publish``.
"""
