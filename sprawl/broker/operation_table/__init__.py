"""The table of operations: each one's routing, handler, right, audit name and preview.

``row`` defines the columns, ``rows`` collects the rows of each subject's module, and ``execution``
runs one. To add an operation, declare its request in ``operations.requests`` and add its row.
"""
