"""A child process that runs expensive work outside the node's event loop.

A request has a handler name, JSON fields and a binary body; nothing is pickled. The worker sends
back responses, ``sprawl.errors`` exceptions and log records. It is a fresh interpreter, started on
the first request and restarted on demand. It exits with the node, and the node survives its
crashes. Handler modules are imported only in the worker.

A node has one worker for the cloud tier and one for the predictor. They are separate because the
predictor runs at ``SCHED_IDLE``, which an unprivileged process cannot leave.
"""
