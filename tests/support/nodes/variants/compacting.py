"""A node with a tiny key index, which can kill itself during a key compaction.

If the file ``<data directory>.crash`` holds the number N, the node deletes it and dies before the Nth
write of its next compaction. With ``CRASH_IN_ERASURE``, that is the next full compaction.
"""

import os
import signal
import sys
from pathlib import Path

from sprawl.cli.node import main
from sprawl.cloud.commit import grace_periods
from sprawl.cloud.commit.manifest_log import ManifestLog
from sprawl.cloud.plan import planner
from sprawl.cloud.store.prefix import Prefix
from sprawl.cloud.upload import window_tracker
from sprawl.log.compaction import compactor, disk
from sprawl.log.full_compaction import FullCompaction
from sprawl.log.store.environment import Environment
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.log_writer import JournaledWriter
from tests.support.nodes.variants import merging
from tests.support.storage.payloads import use_small_rewrites


def _install_crash(trigger):
    writes_left = []
    target = (
        (FullCompaction, "erase")
        if "CRASH_IN_ERASURE" in os.environ
        else (compactor.Compactor, "compact")
    )
    compact = getattr(*target)

    async def armed(self, **named):
        if trigger.exists():
            writes_left[:] = [int(trigger.read_text())]
            trigger.unlink()
        try:
            await compact(self, **named)
        finally:
            writes_left.clear()

    def counted(write):
        def wrapper(*arguments, **named):
            if writes_left == [1]:
                os.kill(os.getpid(), signal.SIGKILL)
            writes_left[:] = [count - 1 for count in writes_left]
            return write(*arguments, **named)

        return wrapper

    setattr(*target, armed)
    for owner, name in [
        (Environment, "writing"),
        (JournaledWriter, "erase_journal"),
        (LogStore, "erase_unused_space"),
        (Prefix, "put"),
        (Prefix, "delete"),
        (ManifestLog, "commit"),
    ]:
        setattr(owner, name, counted(getattr(owner, name)))


if __name__ == "__main__":
    compactor.COMPACTION_KEYS_MAX = 50
    compactor.COMPACTION_INTERVAL_S = float(os.environ.get("COMPACTION_INTERVAL_S", "3600"))
    use_small_rewrites(setattr)
    window_tracker.COVERED_KEPT_S = disk.COMPACTION_REPLICA_AGE_S = 0
    if "NO_GRACE" in os.environ:
        planner.JANITOR_INTERVAL_S = planner.JANITOR_LATE_S = 1
        grace_periods.RELEASED_GRACE_S = grace_periods.ABORTED_GRACE_S = 0
    _install_crash(Path(sys.argv[-1].partition("=")[2] + ".crash"))
    merging.install()
    raise SystemExit(main())
