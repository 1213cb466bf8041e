"""Webhook delivery: each message is POSTed to an endpoint, whose response acks or nacks it.

``manager`` runs one ``endpoint`` per subscription. ``request`` and ``response`` define the
protocol, ``target`` restricts destinations, and ``origin`` and ``circuit`` back off from failing
servers. ``pool`` divides the node's connections. See docs/design/delivery.md.
"""
