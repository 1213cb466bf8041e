"""The operations that a node can run on a slot's leader, and their results.

Tags and field order are wire format; see docs/design/protocols.md#operations.
Tags 20 and 42 are reserved.
"""
