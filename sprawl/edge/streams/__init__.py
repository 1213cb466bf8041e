"""Long-lived consumer connections that bypass the ASGI application.

Start with ``topic_socket``.
"""
