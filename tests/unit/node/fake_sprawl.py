"""The `sprawl` command with fake components."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[3]))

from sprawl.node.wiring import build
from tests.unit.node import fake_components

build.build_components = fake_components.fake_components

from sprawl.cli.node import main  # noqa: E402 - the components are replaced first

if __name__ == "__main__":
    sys.exit(main())
