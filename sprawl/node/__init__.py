"""The composition root: build and run a node from its settings.

Only this package constructs services. They start in dependency order and stop in reverse. See
``node.py`` for the lifecycle and ``wiring/`` for the wiring.
"""
