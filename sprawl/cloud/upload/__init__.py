"""Build, upload and verify the objects of a window.

Start with ``uploader``. It starts the steps, which ``steps`` performs. ``worker`` transfers the
bytes, and ``window_tracker`` drops uploaded windows.
"""
