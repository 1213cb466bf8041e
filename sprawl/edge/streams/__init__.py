"""Consumer connections and requests that bypass the ASGI application.

Start with ``topic_socket``.
"""
