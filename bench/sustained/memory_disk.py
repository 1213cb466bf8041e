"""Take a sample on ext4 in memory, so that its result does not depend on the host's disk.

This needs root, for a loop device and for the kernel's limit on its write rate. The loop device copies
every byte on the same cores as the server, so without a limit the CPU is the bottleneck.
"""

import os
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from bench.peers.measure import Missing, Sample
from bench.sustained.meter import Run
from tests.support.system.volume import Volume

VOLUME_BYTES = 8 << 30


def on_memory_disk(run: Run, *, take: Callable[[Run], Sample], bytes_per_s: int) -> Sample:
    """Call ``take`` with a directory on a disk that writes ``bytes_per_s``, or 0 for no limit."""
    if os.geteuid() != 0:
        raise Missing("this row mounts a loop device; run it as root")
    with (
        tempfile.TemporaryDirectory(prefix="sprawl-bench-", dir="/dev/shm") as folder,
        Volume(Path(folder), VOLUME_BYTES) as volume,
    ):
        volume.limit_writes(bytes_per_s)
        try:
            return take(replace(run, directory=volume.path))
        finally:
            # The limit would outlive the volume, and apply to the loop device's next user.
            volume.limit_writes(0)
