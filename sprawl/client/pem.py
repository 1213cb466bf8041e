"""Compatibility aliases for ``sprawl.pem``."""

from sprawl.pem import PemError, describe, load_authorities, load_key_pair, read_pem

__all__ = ["PemError", "describe", "load_authorities", "load_key_pair", "read_pem"]
