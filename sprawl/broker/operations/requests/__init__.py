"""The operations that a node can run on a slot's leader, and their results.

Tags and field order are wire format; see docs/design/protocols.md#operations.
Tag 20 is reserved.
"""
