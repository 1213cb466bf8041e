"""Decide who may send a request: authentication, permissions and origins.

Start with ``authentication``.
"""
