"""The programs that a test node can run: the product, and entry points that patch it first."""

from pathlib import Path
from typing import Final

from tests.support.nodes.variants import timers

_ROOT: Final = Path(__file__).resolve().parents[4]
_MAIN: Final = "from sprawl.cli.node import main; raise SystemExit(main())"
_TRANSFERRING: Final = f"from {__name__}.transferring import transfer; raise SystemExit(transfer())"
_SPREAD: Final = f"from {__name__}.transferring import spread; raise SystemExit(spread())"


def _patched(patch: str, main: str = _MAIN) -> list[str]:
    return ["-c", f"{patch}; {main}"]


def _with_timers(profile: str, main: str = _MAIN) -> list[str]:
    return _patched(f"from {__name__} import timers; timers.apply_profile({profile!r})", main)


def tolerating_stalls(program: list[str]) -> list[str]:
    """Return the arguments that run a program with long failure detection timeouts."""
    assert program[0] == "-c", f"{program} must call timers.tolerate_stalls() itself"
    return _patched(f"from {__name__} import timers; timers.tolerate_stalls()", program[1])


def ignoring_volume_usage(program: list[str]) -> list[str]:
    """Return the arguments that run a program which does not report a nearly full volume."""
    patch = "from sprawl.cluster import diagnosis; diagnosis.VOLUME_WARN_PERCENT = 101"
    return _patched(patch, program[1]) if program[0] == "-c" else program


# The interpreter's arguments, by program name.
PROGRAMS: Final = {
    "sprawl": ["-c", _MAIN],
    **{profile: _with_timers(profile) for profile in timers.PROFILES},
    # Transfers slot leadership continuously.
    "transferring": ["-c", _TRANSFERRING],
    "transferring-fast-janitor": _with_timers("fast-janitor", _TRANSFERRING),
    # Each of three nodes leads a third of the slots.
    "spread": ["-c", _SPREAD],
    "spread-fast-step-down": _with_timers("fast-step-down", _SPREAD),
    # Balances on faster timers, and loads a slot history on request.
    "balancing": ["-m", "tests.support.nodes.variants.balancing"],
    # Ignores tier moves on request.
    "held-memory": ["-m", "tests.support.nodes.variants.held_memory"],
    # Compacts keys in small steps, and can crash between them.
    "compacting": ["-m", "tests.support.nodes.variants.compacting"],
    # Merges segments on request, and can crash at each step.
    "merging": _patched(f"from {__name__} import merging; merging.install()"),
    # Empties the trash at once, and rewrites the bucket on request.
    "reclaiming": ["-m", "tests.support.nodes.variants.reclaiming"],
    # Reports each progress page for the bucket in a response of its own.
    "small-reports": _patched(
        "from sprawl.cloud.commit import remainders, slot_scans; "
        "slot_scans._PROGRESS_PAGES_BYTES_MAX = remainders._CHUNK_BYTES = 1"
    ),
    # Packs every redrive ledger, and splits its checkpoints.
    "small-checkpoints": _patched(
        "from sprawl.broker.dead_letters import redrive_runner, redrive_store; "
        "redrive_runner._UNPACKED_RANGES_MAX = 0; redrive_store._PART_BYTES_MAX = 100"
    ),
    # Writes every log file with direct I/O.
    "direct-writes": _patched(
        "from sprawl.log.store.files.write_policy import WritePolicy; "
        "WritePolicy.choose_direct_io = lambda _: True"
    ),
    # Writes every other log file with direct I/O, starting with the first.
    "mixed-writes": _patched(
        "from itertools import cycle; from sprawl.log.store.files.write_policy import WritePolicy; "
        "WritePolicy.choose_direct_io = cycle([True, False]).__next__"
    ),
    # The wall clock is a day ahead.
    "ahead": _patched(
        "import time; from sprawl.system.clock import SystemClock; "
        "SystemClock.now_ns = staticmethod(lambda: time.time_ns() + 86_400_000_000_000)"
    ),
    # As above, but neither adopts its peers' time nor steps down because of the skew.
    "ahead-without-step-down": _patched(
        "import time; from sprawl.system.clock import SystemClock; "
        "SystemClock.now_ns = staticmethod(lambda: time.time_ns() + 86_400_000_000_000); "
        "from sprawl.cluster.membership import peer_clocks; peer_clocks.CLOCK_STEP_S_MAX = 1e9; "
        "peer_clocks.median_low = lambda _: 0"
    ),
    # Resolves names from a file.
    "hosts-file": ["-m", "tests.support.nodes.variants.hosts_file"],
    # Creates schedules in the past, and fails to run some.
    "backdated-schedules": ["-m", "tests.support.nodes.variants.backdated_schedules"],
    # Drops outgoing gossip once it knows two peers.
    "muted": _patched(
        "from sprawl.cluster.gossip import Gossip; write = Gossip._write; "
        "Gossip._write = lambda self, *what: len(self.members()) > 2 or write(self, *what)"
    ),
    # Ignores the first request to step down, as if a transfer were in progress.
    "hesitant": _patched(
        "from sprawl.cluster.replication.leadership.policy import Leadership as R; leave = R.step_down; "
        "R.step_down = lambda _: setattr(R, 'step_down', leave) or True"
    ),
    # Holds back replication acks, or rejects the link to one peer.
    "impaired": [str(_ROOT / "tests/support/nodes/variants/impaired.py")],
    # The Raft thread hangs while a file exists.
    "hung-raft": ["-m", "tests.support.nodes.variants.hung_raft"],
    # Background jobs fail while a file lists them.
    "failing-jobs": ["-m", "tests.support.nodes.variants.failing_jobs"],
    # Applies one Raft entry per tick.
    "slow-replay": ["-m", "tests.support.nodes.variants.slow_replay"],
    # Pauses the replay at the state in which its id was the only member.
    "held-replay": ["-m", "tests.support.nodes.variants.held_replay"],
    # Crashes while resyncing from a stale disk.
    "resync-crash": ["-m", "tests.support.nodes.variants.resync_crash"],
    # Uses an unsupported peer protocol version.
    "later": _patched(
        "from sprawl.cluster.links.hello import Hello; "
        "Hello.__init__.__defaults__ = (False, (5, 5), 8, 99)"
    ),
    # Supports one more feature level.
    "next-level": _patched(f"from {__name__} import upgrading; upgrading.support_next_level()"),
    # As above, but a new directory starts below it, as after an upgrade that is not finalized. In
    # the source tree of 0.6.0, it starts at level 11.
    "unfinalized": _patched(f"from {__name__} import upgrading; upgrading.start_unfinalized()"),
    # Crashes at the step of a finalization that CRASH_STEP names.
    "finalization-crash": _patched(f"from {__name__} import upgrading; upgrading.crash_at_step()"),
    # Delays, drops, duplicates and reorders gossip.
    "lossy-gossip": ["-m", "tests.support.nodes.variants.lossy_gossip"],
    # Crashes after an upload's manifest records are durable, before applying them.
    "half-recorded": ["-m", "tests.support.nodes.variants.half_recorded"],
    # Leaves every upload but the first uncommitted.
    "stalled-commit": ["-m", "tests.support.nodes.variants.stalled_commit"],
    # Paced uploads sleep until they are expedited.
    "stalled-pacing": ["-m", "tests.support.nodes.variants.stalled_pacing"],
    # Builds several windows at once, newest first.
    "reordered-builds": ["-m", "tests.support.nodes.variants.reordered_builds"],
    # A subscription's disk read ends in the event loop iteration in which a shard stops waiting.
    "late-shard-reads": _patched(
        "import time; from sprawl.limits import SHARD_READ_WAIT_S as S; "
        "from sprawl.delivery.subscriptions.live import LiveSubscription as L; done = L._on_disk_read; "
        "L._on_disk_read = lambda *arguments: time.sleep(S) or done(*arguments)"
    ),
    # Disk reads wait while a file exists.
    "held-reads": ["-m", "tests.support.nodes.variants.held_reads"],
    # Subscriptions stay unsharded until a file exists.
    "rejected-sharding": ["-m", "tests.support.nodes.variants.rejected_sharding"],
    # Write and open the frozen data in tests/compat.
    "release": [str(_ROOT / "tests/compat/release_node.py")],
    # The "compacting" variant under the name that it has in the source tree of 0.2.0.
    "release-compacting": ["-m", "tests.cluster.compacting_node"],
    "isolated": ["-m", "tests.compat.isolated_node"],
    "planted": ["-m", "tests.faults.planted_node"],
    "model": ["-m", "tests.faults.model_node"],
}
