"""Broker operations, independent of the client protocol.

A protocol handler decodes a request, calls an operation here, and encodes the result or the
``SprawlError``. Each subpackage has the operations on one kind of object: ``topics``, ``messages``,
``subscriptions``, ``groups``, ``dead_letters`` and ``storage``. ``explain`` traces one message.

Publishing to and reading from a topic are implemented in Rust, behind ``engine.Engine``. HTTP
requests for these two operations never enter Python; see ``messages.publish``.
"""
