"""Enqueue a job in the transaction of an application's PostgreSQL or SQLite database.

``add`` inserts a row, and ``python -m sprawl.outbox relay`` publishes the committed rows.

In the application, ``_enqueue`` builds a row and ``_connections`` runs its statement. In the relay,
``_relay`` moves rows from ``_table`` to ``_sender``, and ``_database`` has the drivers.
"""

from sprawl.outbox._enqueue import JobOptions, add, add_async, create_table

__all__ = ["JobOptions", "add", "add_async", "create_table"]
