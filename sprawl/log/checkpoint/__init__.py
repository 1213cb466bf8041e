"""The state records that outlive a window: topics, offsets, sequences, deduplication and time.

Start with ``records`` for what is stored, and ``checkpointer`` for when a running node writes it.
``kinds`` has the record kinds of ``$sys.subscriptions``.
"""
