"""Consumer connections and requests that bypass the application.

Start with ``topic_socket``.
"""
