"""``python -m sprawl.tasks``: the same command as ``sprawl-worker``."""

import sys

from sprawl.tasks.supervisor.command import main

if __name__ == "__main__":
    sys.exit(main())
