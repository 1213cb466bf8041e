"""A joining node that pauses its Raft replay where an earlier node with its id was the only member.

It creates the file ``held`` in its data directory there, and resumes when the file is deleted. A
member dials it before it has a cluster. The check of that caller ends during the pause, and creates
the file ``checked``. The log does not become a replica before then.
"""

import asyncio
import sys
from pathlib import Path
from unittest import mock

from sprawl.cli.node import main
from sprawl.cluster.control import control
from sprawl.cluster.membership.joining.split_brain import SplitBrainGuard
from sprawl.cluster.membership.raft_group import RaftGroup
from sprawl.cluster.replication import Replication
from tests.support.nodes.variants.slow_replay import SlowReplay

_DIRECTORY = Path(next(arg for arg in sys.argv if "diskStoragePath=" in arg).partition("=")[2])
_HELD, _CHECKED = _DIRECTORY / "held", _DIRECTORY / "checked"
_is_dialed = asyncio.Event()
_check, _open, _accept = SplitBrainGuard._check, RaftGroup.open, Replication._accept_invitation


class _HeldReplay(SlowReplay):
    _sole_index = 0
    _has_paused = False

    def tick(self, now_ns):
        if self._published.members.keys() == {self._node_id} and not self._has_paused:
            index = self._published.applied_index
            self._sole_index = self._sole_index or index
            # A journal persists its commit index with the next entry.
            if index > self._sole_index:
                self._has_paused = True
                _HELD.touch()
        if not _HELD.exists():
            super().tick(now_ns)


async def _wait_for(file):
    while not file.exists():
        await asyncio.sleep(0.01)


async def _check_while_held(guard, address, *, is_seed_probe):
    if is_seed_probe:
        return
    _is_dialed.set()
    await _wait_for(_HELD)
    await _check(guard, address, is_seed_probe=False)
    _CHECKED.touch()


async def _open_when_dialed(raft):
    await _is_dialed.wait()
    await _open(raft)


async def _accept_when_checked(replication):
    await _wait_for(_CHECKED)
    await _accept(replication)


mock.patch.object(control, "Consensus", _HeldReplay).start()
mock.patch.object(SplitBrainGuard, "_check", _check_while_held).start()
mock.patch.object(RaftGroup, "open", _open_when_dialed).start()
mock.patch.object(Replication, "_accept_invitation", _accept_when_checked).start()

if __name__ == "__main__":
    sys.exit(main())
