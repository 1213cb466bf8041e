"""``sprawlctl``, the command-line client and administration tool.

Results go to stdout; errors and progress go to stderr. Destructive commands require confirmation or
``--yes``. ``app`` builds the command tree, ``arguments`` normalizes legacy option syntax, and
``common`` has what the commands share. The other packages follow the sections of ``--help``.

A command's module is imported only when the command is used, because imports take most of a short
command's time. Keep ``app`` and ``common`` from importing more than every command needs.
"""

import gc
import sys
from collections.abc import Sequence

# The number of new objects that starts a garbage collection.
_COLLECTION_THRESHOLD = 100_000


def main(argv: Sequence[str] | None = None) -> int:
    """Run ``sprawlctl`` and return its exit status. Without ``argv``, it is the whole process."""
    # Most objects belong to modules and never become garbage. Collecting them during the imports,
    # and again at exit, would slow down a short command.
    if argv is None:
        gc.set_threshold(_COLLECTION_THRESHOLD)
    from sprawl.cli.ctl import app

    status = app.main(sys.argv[1:] if argv is None else argv)
    if argv is None:
        gc.freeze()
    return status
