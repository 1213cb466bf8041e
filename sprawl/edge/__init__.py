"""The Python half of the HTTP and WebSocket API.

The compiled protocol (``sprawl._hot``) serves publishes and topic reads natively. It passes all
other requests to ``host``, which dispatches them to ``pull_fast_path``, a WebSocket, or ``app``.
The application routes by the table in ``endpoints`` to handlers in ``v1`` and ``legacy``, which
call operations in ``sprawl.broker``.
"""
