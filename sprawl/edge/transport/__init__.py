"""Connections: TLS, connection limits, HTTP responses and WebSocket framing.

Start with ``sprawl._hot.interfaces``.
"""
