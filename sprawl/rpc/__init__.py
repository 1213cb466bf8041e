"""Typed requests between nodes, for every layer above.

``request`` defines a request and its encodings, and ``endpoint`` sends requests and dispatches those
of peers on the ``channels``. ``leaders`` retries a call while leaders change.
See docs/contributing/requests.md.
"""
