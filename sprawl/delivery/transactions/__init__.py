"""The state of transactional ids. Start with ``state_machine``.

``key_index`` and ``receipt_store`` deduplicate HTTP transactions.
``sprawl.broker.transactions`` drives them all; see docs/design/transactions.md.
"""
