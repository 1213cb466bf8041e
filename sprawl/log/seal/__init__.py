"""Turn synced ranges of the log into indexed windows.

Start with ``sealer``.
"""
