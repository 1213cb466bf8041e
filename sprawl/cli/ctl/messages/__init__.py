"""The commands that publish and read messages: ``pub``, ``sub``, ``pull`` and ``message``."""
