"""Build, upload and verify the objects of a window.

Start with ``uploader``.
"""
