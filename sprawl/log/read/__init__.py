"""Read messages that have left the memory tier.

Start with ``page_reader``.
"""
