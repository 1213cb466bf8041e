"""A node's data directory: which one it uses, its lock and its identity file.

Start with ``directory``. ``restore`` creates one from a bucket.
"""
