"""The cluster and storage commands: ``cluster``, ``slots``, ``node``, ``tier`` and ``backup``."""
