"""Subscriptions: who gets which message, and until when.

In: an engine, the records of ``$sys.subscriptions`` that a start found. Out: messages with ack ids, answers to
verdicts, dead letters. Read in this order: ``config`` (what a subscription is), ``records`` (what of it
lasts), ``live`` (one subscription and who waits on it), ``subscriptions`` (those of a node, by name), ``registry`` (those of a cluster). Which record is given
next is decided in ``native/core/src/delivery``. Source: docs/design/delivery.md.
"""
