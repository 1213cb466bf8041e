"""``sprawlctl``, the command-line client and administration tool.

Results go to stdout; errors and progress go to stderr. Destructive commands require confirmation or
``--yes``. ``app`` builds the command tree, ``arguments`` normalizes legacy option syntax, and each
command has its own module.
"""

from sprawl.cli.ctl.app import main

__all__ = ["main"]
