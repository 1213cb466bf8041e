"""Code that the commands share. Start at ``options``, ``runner`` and ``output``."""
