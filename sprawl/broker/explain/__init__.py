"""Explain where a message is and what each subscription has done with it. Start with ``message``."""
