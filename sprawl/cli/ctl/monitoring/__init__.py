"""The monitoring commands: ``health``, ``doctor``, ``top``, ``ai`` and ``bench``."""
