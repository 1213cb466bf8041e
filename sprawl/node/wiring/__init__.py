"""Construct and connect a node's components, without starting them.

Start with ``build.py``, which calls the other modules in dependency order. The modules import heavy
and optional subsystems inside functions, so a node loads only what its settings enable.
"""
