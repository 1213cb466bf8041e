"""The composition root: build and run a node from its settings.

Start with ``launch``, which acquires the ports (``network``) and the directory (``data``), and
``node``, which starts the components in dependency order and stops them in reverse. Only ``wiring``
constructs services.
"""
