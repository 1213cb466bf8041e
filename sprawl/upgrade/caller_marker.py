"""Convert ``raft/caller``, in which 0.5.0 and earlier recorded that a cluster expects the node."""

from pathlib import Path

from sprawl.cluster.expected_member import Expectation, record_expectation


def convert_caller_marker(directory: Path, *, has_seeds: bool) -> None:
    """Replace the old marker with the current one. Raises OSError.

    A start without seeds discards it, as in those releases, whose manual recovers messages that way.
    """
    marker = directory / "raft" / "caller"
    if not marker.exists():
        return
    # The file was not written atomically, so a crash may have left it incomplete.
    caller = marker.read_text(errors="replace")
    if has_seeds and caller.rpartition(":")[2].isdecimal():
        record_expectation(directory, Expectation(caller))
    marker.unlink()
