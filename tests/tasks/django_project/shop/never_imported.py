"""A message names this module, and must not make any process import it."""

from pathlib import Path

Path("imported").touch()
