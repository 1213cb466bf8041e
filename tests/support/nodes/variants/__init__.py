"""The programs that a test node can run: the product, and entry points that patch it first.

Prefer a scenario in ``tests/simulation`` to a new variant. ``docs/contributing/testing.md`` says what
each variant alone can test.
"""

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
    # Compacts keys in small steps, and can crash between them.
    "compacting": ["-m", "tests.support.nodes.variants.compacting"],
    # Merges segments on request, and can crash at each step.
    "merging": _patched(f"from {__name__} import merging; merging.install()"),
    # Writes every log file with direct I/O.
    "direct-writes": _patched(
        "from sprawl.log.store.files.write_policy import WritePolicy; "
        "WritePolicy.choose_direct_io = lambda _: True"
    ),
    # The same, with log files of 2 MiB.
    "small-direct-files": _patched(
        "import sprawl.limits; sprawl.limits.LOG_FILE_BYTES_MAX = 2 << 20; "
        "from sprawl.log.store.files.write_policy import WritePolicy; "
        "WritePolicy.choose_direct_io = lambda _: True"
    ),
    # Writes every other log file with direct I/O, starting with the first.
    "mixed-writes": _patched(
        "from itertools import cycle; from sprawl.log.store.files.write_policy import WritePolicy; "
        "WritePolicy.choose_direct_io = cycle([True, False]).__next__"
    ),
    # Resolves names from a file.
    "hosts-file": ["-m", "tests.support.nodes.variants.hosts_file"],
    # Holds back replication acks or entries while a file exists.
    "held-replication": ["-m", "tests.support.nodes.variants.held_replication"],
    # Background tasks fail while a file lists them.
    "failing-tasks": ["-m", "tests.support.nodes.variants.failing_tasks"],
    # Applies one Raft entry per tick.
    "slow-replay": ["-m", "tests.support.nodes.variants.slow_replay"],
    # Pauses the replay at the state in which its id was the only member.
    "held-replay": ["-m", "tests.support.nodes.variants.held_replay"],
    # Uses an unsupported peer protocol version.
    "later": _patched(
        "from sprawl.cluster.links.hello import Hello; "
        "Hello.__init__.__defaults__ = (False, (5, 5), 8, 99)"
    ),
    # A new directory starts at the base level, as after an upgrade that is not finalized. In the
    # source tree of the previous release, that is one level lower.
    "unfinalized": _patched(f"from {__name__} import upgrading; upgrading.start_unfinalized()"),
    # Crashes at the step of a finalization that CRASH_STEP names.
    "finalization-crash": _patched(f"from {__name__} import upgrading; upgrading.crash_at_step()"),
    # Paced uploads sleep until they are expedited.
    "stalled-pacing": ["-m", "tests.support.nodes.variants.stalled_pacing"],
    # Builds several windows at once, newest first.
    "reordered-builds": ["-m", "tests.support.nodes.variants.reordered_builds"],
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
