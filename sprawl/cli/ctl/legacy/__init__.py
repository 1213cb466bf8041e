"""The commands of the legacy API: ``publish``, ``subscribe``, ``test`` and ``diagnose``."""
