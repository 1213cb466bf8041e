"""Cython modules for code that runs once per request or message.

The server side is layered: ``listener`` (one per port) manages each ``protocol`` (one per
connection), which forwards requests through ``upstream`` and serves reads through ``log_read``. All
three write to the ``client_socket``. Below it, ``port`` and ``watches`` call back only through
``callbacks``. The ``.pxd`` files keep calls between these modules at the C level, and
``interfaces`` describes the Python objects that they call.

``socket_read`` sends a topic's messages to a WebSocket. ``consumers`` drives the native queues of
pulls and acks, and ``replies`` passes the replies in acks to their requesters.

``link`` reads and writes peer connections, and ``streams`` multiplexes forwarded connections over
them. ``collect`` is the client's producer fast path. ``kafka_codec`` decodes and encodes the Kafka
messages that have Python handlers, and ``offset_records`` encodes committed consumer offsets.
``step_requests`` applies the steps of jobs to the logs in ``step_table``.
"""
