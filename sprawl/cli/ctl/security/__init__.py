"""The commands for certificates, tokens and keys: ``secure``, ``token`` and ``key``."""
