"""Helpers that need no part of the node. The client package includes them."""
