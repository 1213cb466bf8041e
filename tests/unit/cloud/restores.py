"""Restore a directory from a test bucket, and read its state."""

from pathlib import Path

from sprawl.cloud.store.bucket_reader import Bucket
from sprawl.cloud.store.folder import FolderStore
from sprawl.cloud.store.location import parse_location
from sprawl.cloud.tools.restore import RestoreSummary
from sprawl.errors import ObjectDamaged
from sprawl.log.store.boot_records import BootHistory, last_boot_number, was_clean_shutdown
from sprawl.log.store.log_store import LogStore
from sprawl.node.data.restore import restore_directory
from sprawl.system.clock import SystemClock
from tests.models.bucket import CLUSTER, FolderBucket

ORDERS, SIZES = 0x0123456789ABCDEF, 7


def open_bucket(made: FolderBucket) -> Bucket:
    store = FolderStore(parse_location(made.endpoint, bucket=made.name, region=""))
    return Bucket(store, CLUSTER, SystemClock())


def restored(
    made: FolderBucket, path: Path, *, skips: bool = False
) -> tuple[RestoreSummary, list[str]]:
    skipped: list[str] = []

    def fault(key: str, why: str) -> None:
        skipped.append(key)
        if not skips:
            raise ObjectDamaged(f"{key}: {why}")

    bucket = open_bucket(made)
    found = restore_directory(
        bucket, str(path), bind_port=7946, node_id="", version="1", clock=SystemClock(), fault=fault
    )
    return found, skipped


def states(path: Path) -> dict[bytes, bytes]:
    with LogStore(path, disk_bytes_max=0, is_new=False, clock=SystemClock()) as store:
        assert store.payloads.bounds() == (0, 0)
        number = last_boot_number(store.state)
        assert was_clean_shutdown(store, BootHistory(number + 1, number, was_clean=True), 0)
        return dict(store.state.items())


def named(found: dict[bytes, bytes], name: bytes) -> dict[bytes, bytes]:
    return {k[len(name) :]: v for k, v in found.items() if k.startswith(name)}
