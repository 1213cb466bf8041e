"""``python -m sprawl.cli.ctl``."""

import sys

from sprawl.cli.ctl import main

if __name__ == "__main__":
    sys.exit(main())
