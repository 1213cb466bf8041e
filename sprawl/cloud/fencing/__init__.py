"""Keep two clusters from writing to the same bucket prefix.

Start with ``ownership``.
"""
