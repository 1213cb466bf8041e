"""The log's record of what is in the cloud tier.

Start with ``segments``.
"""
