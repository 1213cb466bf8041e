"""Code that handlers share: the request object, input parsing and response formats.

Start with ``call``.
"""
