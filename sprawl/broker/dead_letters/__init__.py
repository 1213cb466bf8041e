"""Store, redrive and purge dead letters.

``writer`` copies failed messages to their dead-letter topic. A redrive or purge is a task:
``redrive_manager`` keeps a ``redrive_runner`` for each subscription that has had one. A runner
records what it has handled in a ``redrive_ledger``, which ``redrive_store`` persists.
``offset_set`` has the ledger's sets of offsets. See docs/design/outcomes.md#dead-letters.
"""
