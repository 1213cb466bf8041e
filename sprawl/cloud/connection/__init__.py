"""Connect a node to its cluster's bucket, and handle outages.

Start with ``session``. It connects and checks the prefix.
"""
