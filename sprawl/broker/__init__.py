"""Broker operations, independent of the client protocol.

A protocol handler decodes a request, calls an operation here, and encodes the result or the
``SprawlError``. Each subpackage has the operations on one kind of object: ``topics``, ``messages``,
``subscriptions``, ``groups``, ``dead_letters``, ``schedules`` and ``storage``. ``explain`` traces one
message, and ``search`` finds one by key. Start with ``operation_table``, whose handlers use the
``services``. ``operations`` forwards to other nodes.

Publishing to and reading from a topic are implemented in Rust, behind ``engine.Engine``. HTTP
requests for these two operations never enter Python; see ``messages.publish``.

``interests`` computes who still needs a message.
``diagnosis`` explains stuck subscriptions, ``effects`` previews destructive changes, and
``activity`` has recent rates. ``mirrors`` promotes and monitors mirror topics.
"""
