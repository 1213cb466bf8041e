"""The stored form of subscriptions: configuration, records and signing keys.

Start with ``config``.
"""
