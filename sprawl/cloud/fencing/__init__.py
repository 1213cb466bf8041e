"""Keep two clusters from writing to the same bucket prefix.

Start with ``ownership``. It decides whether the cluster may write.
"""
