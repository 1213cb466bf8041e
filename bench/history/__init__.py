"""Measure how a node's costs depend on the length of its history in the bucket."""
