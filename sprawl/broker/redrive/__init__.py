"""Jobs that return dead letters to their subscription, or purge them.

``manager`` keeps a ``runner`` for each subscription that has had a job. A runner scans the
dead-letter topic, and records what it has handled in a ``ledger``, which ``store`` persists.
See docs/design/delivery.md.
"""
