"""Internal entry point that the node runs as ``python -m sprawl.worker DESCRIPTOR MODULE…``."""

import sys

from sprawl.worker.process import main

main(sys.argv[1:])
