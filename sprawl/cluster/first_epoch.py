"""The slot epoch at which a restored data directory starts.

Clients may have seen epochs that a backup or a bucket lacks. Kafka consumers detect a restore only
if the epoch has risen, and ignore a broker whose epoch has fallen. The time of the restore in
seconds is above those epochs, because a slot changes its leader much less than once a second.
"""

from pathlib import Path
from typing import Final

from sprawl.errors import StartError
from sprawl.system import portable
from sprawl.system.clock import SECOND_NS

FIRST_EPOCH_NAME: Final = "first-epoch"
_ORIGIN_S: Final = 1_704_067_200  # 2024-01-01
# Leaves room for the topic's share of a Kafka leader epoch.
_EPOCH_MAX: Final = 2**30


def recovery_epoch(now_ns: int) -> int:
    """Return the first epoch of a cluster that is created now from the data of another."""
    return min(max(now_ns // SECOND_NS - _ORIGIN_S, 1), _EPOCH_MAX)


def restore_time_ns(epoch: int) -> int:
    """Return a time soon after the last restore of a slot. Without one, it precedes all messages."""
    return (epoch + _ORIGIN_S + 1) * SECOND_NS


def write_first_epoch(directory: Path, now_ns: int) -> None:
    """Record a restore. The caller syncs the directory."""
    with (directory / FIRST_EPOCH_NAME).open("w", encoding="ascii") as file:
        file.write(f"{recovery_epoch(now_ns)}\n")
        file.flush()
        portable.fsync(file.fileno())


def read_first_epoch(directory: Path) -> int:
    """Return the first epoch, which is 1 unless the directory was restored. Raises StartError."""
    path = directory / FIRST_EPOCH_NAME
    try:
        text = path.read_bytes().strip()
    except FileNotFoundError:
        return 1
    except OSError as error:
        raise StartError(f"cannot read {path}: {error.strerror}") from error
    if not (text.isdigit() and len(text) <= 10 and 1 <= int(text) <= _EPOCH_MAX):
        raise StartError(f"{path} contains {text[:32]!r} instead of an epoch; repeat the restore")
    return int(text)
