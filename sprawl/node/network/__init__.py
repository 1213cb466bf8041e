"""A node's ports, advertised address, cluster secrets and TLS settings.

Start with ``ports``.
"""
