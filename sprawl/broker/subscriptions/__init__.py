"""The operations on subscriptions, whose state is in ``sprawl.delivery``.

Start with ``pull`` and ``acks`` for consumers, and ``access`` for the rights. ``legacy``
logs the deliveries of the legacy API.

``acks`` serves the request, and ``sprawl.delivery.subscriptions.acks`` changes the state.
"""
