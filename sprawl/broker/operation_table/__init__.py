"""The table of operations: each one's routing, handler, right, audit name and preview.

``row`` defines the columns, ``rows`` collects the rows of each subject's module, and ``execution``
runs one. ``shards`` has the steps that a subscription's owner requests from partition leaders.
See docs/contributing/requests.md.
"""
