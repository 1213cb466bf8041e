"""A marker file that records that a cluster expects one of its members at this node's address.

A node that lost its disk looks new. Once a member of its cluster has contacted it, the marker keeps
later boots from serving alone, even if they cannot reach that cluster. Joining removes it.
"""

from pathlib import Path
from typing import Final, NamedTuple

from sprawl.common.model import start_of
from sprawl.errors import StartError
from sprawl.log.store.filesystem import sync_folder
from sprawl.system.atomic_files import write_atomically

MARKER_NAME: Final = "expected"
# Up to 0.5.0, a node without seeds recorded only that a cluster expects it, and not which one.
_OLD_MARKER_PATH: Final = "raft/missed"


class Expectation(NamedTuple):
    """The address of the member that made contact, and the id that it expects, if it has one."""

    caller: str
    node_id: str = ""


def may_have_lost_disk(directory: Path, boot_count: int, *, has_data: bool) -> bool:
    """Return True if a cluster that lists this node's address may mean this node."""
    return start_of(boot_count) == 1 or not has_data or (directory / _OLD_MARKER_PATH).exists()


def read_expectation(directory: Path) -> Expectation | None:
    """Return the content of the marker, or None if there is none."""
    try:
        text = (directory / MARKER_NAME).read_text(errors="replace")
    except FileNotFoundError:
        return None
    caller, _, node_id = text.strip().partition(" ")
    if not caller.rpartition(":")[2].isdecimal():
        detail = f"{directory / MARKER_NAME} does not start with host:port; delete it"
        raise StartError(detail, code="directory_unreadable")
    return Expectation(caller, node_id)


def record_expectation(directory: Path, expectation: Expectation) -> None:
    """Durably write the marker, unless there is one. Raises OSError."""
    if not (directory / MARKER_NAME).exists():
        write_atomically(directory / MARKER_NAME, " ".join(expectation).encode())
        sync_folder(directory)


def clear_expectation(directory: Path) -> None:
    """Remove the marker, if there is one."""
    if (directory / MARKER_NAME).exists():
        (directory / MARKER_NAME).unlink()
        sync_folder(directory)


def expected_member_error(directory: Path, expectation: Expectation, data: str = "") -> StartError:
    """Explain why the node must not serve alone. ``data`` describes its user data, if any."""
    caller, node_id = expectation
    detail = f"the cluster of {caller} expects this node: start it with -seeds={caller}"
    if node_id:
        detail = (
            f"the cluster of {caller} expects node {node_id} here, but this node started without "
            "its disk. Start it with that disk or, if the disk is lost, run sprawlctl cluster "
            f"remove {node_id}, and start it with an empty -diskStoragePath and -seeds={caller}"
        )
    detail += f". To run it standalone, stop that cluster and delete {directory / MARKER_NAME}"
    if data:
        detail += f". This directory holds {data} that the cluster lacks"
    return StartError(detail, code="cannot_join")
