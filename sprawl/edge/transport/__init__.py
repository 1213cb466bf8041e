"""Connections: TLS, connection limits, ASGI and WebSocket framing.

Start with ``sprawl._hot.interfaces``.
"""
