"""Entry points that patch a node before it starts. ``process.py`` lists them by name."""
