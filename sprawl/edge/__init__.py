"""The Python half of the HTTP and WebSocket API.

The compiled protocol (``sprawl._hot``) serves publishes and topic reads natively. It passes all
other requests to ``dispatcher``, which hands them to ``streams`` or to ``app``. The application
routes by the table in ``endpoints`` to handlers in ``v1`` and ``legacy``, which call operations in
``sprawl.broker``. Start with ``endpoints`` to change a route, and with ``server`` for the ports.

``access`` authenticates a request, ``request`` parses it, and ``schemas`` has the bodies.
``streams`` serves WebSockets and pulls, and ``transport`` manages connections.
"""
