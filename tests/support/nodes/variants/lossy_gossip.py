"""A node whose gossip datagrams are delayed by 100 to 300 ms, reordered, duplicated or dropped.

``GOSSIP_LOSS`` names a file with the loss rate, which can change at runtime. ``GOSSIP_SEED`` is the
random seed.
"""

import asyncio
import os
import random
import sys
from pathlib import Path
from typing import Final

from sprawl.cli.node import main
from sprawl.cluster.gossip import Address, Gossip

_DELAY_S: Final = (0.1, 0.3)
_TWICE: Final = 0.1

_draw: Final = random.Random(os.environ["GOSSIP_SEED"])
_loss: Final = Path(os.environ["GOSSIP_LOSS"])
_write: Final = Gossip._write


def _carry(self: Gossip, data: bytes, address: Address) -> None:
    loss = float(_loss.read_text())
    for _ in range(2 if _draw.random() < _TWICE else 1):
        if _draw.random() >= loss:
            delay_s = _draw.uniform(*_DELAY_S)
            asyncio.get_running_loop().call_later(delay_s, _write, self, data, address)


Gossip._write = _carry  # type: ignore[method-assign]

if __name__ == "__main__":
    sys.exit(main())
