"""The operating system process: its limits and heap, and the group that ``-processes`` starts.

Start with ``runtime`` for one process and ``supervisor`` for a group.
"""
