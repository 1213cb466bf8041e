"""The subscriptions that are loaded on this node.

Start with ``manager``, then ``live``.
"""
