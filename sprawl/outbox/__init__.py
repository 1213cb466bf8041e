"""Enqueue a job in the transaction of an application's PostgreSQL or SQLite database.

``add`` inserts a row, and ``python -m sprawl.outbox relay`` publishes the committed rows.

In the application, ``_enqueue`` builds a ``_row`` and ``_connections`` runs its statement. In the relay,
``_relay`` moves rows from ``_table`` to ``_sender``. ``_postgresql`` and ``_sqlite`` implement
``_database``, and ``_open_ids`` keeps the queries away from PostgreSQL's deleted rows.
"""

from sprawl.outbox._enqueue import (
    JobOptions,
    SignalOptions,
    add,
    add_async,
    create_table,
    signal,
    signal_async,
    submit_batch,
    submit_batch_async,
)

__all__ = [
    "JobOptions",
    "SignalOptions",
    "add",
    "add_async",
    "create_table",
    "signal",
    "signal_async",
    "submit_batch",
    "submit_batch_async",
]
