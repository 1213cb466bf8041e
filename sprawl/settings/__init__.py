"""Load a node's settings from flags, environment variables, a TOML file and defaults.

The sources take precedence in that order, and an empty value counts as unset. ``table.py`` defines
every setting; the parser, the help, ``-printConfig`` and the reference page are derived from it.
"""

from sprawl.settings.sources import Loaded, load, parse_flags
from sprawl.settings.table import TABLE, Settings

__all__ = ["TABLE", "Loaded", "Settings", "load", "parse_flags"]
