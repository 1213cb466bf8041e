"""Webhook delivery: each message is POSTed to an endpoint, whose response acks or nacks it.

``manager`` runs one ``endpoint`` per subscription. ``request``, ``message_headers`` and
``response`` define the protocol, and ``target`` restricts destinations. ``circuit`` backs off from
a failing endpoint, and ``deferrals`` limits how long it can postpone one message. ``pool`` divides
the node's connections.
"""
