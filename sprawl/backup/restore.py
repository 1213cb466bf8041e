"""Turn a backup into the log and the cloud objects of a new cluster's first node.

The new cluster gets its own id and therefore its own prefix in the bucket. It shares no files or
objects with the source cluster, which may still be running, and skips the offsets that it may have used.
"""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final

import msgspec

from sprawl.backup import archive
from sprawl.backup.archive import LMDB_FILE, LMDB_FORMAT, OBJECTS_PREFIX, Manifest
from sprawl.backup.feature_level import read_level
from sprawl.backup.log_archive import load_log
from sprawl.cloud.store.bucket_reader import History
from sprawl.cloud.store.layout import HISTORY_KEY, cluster_prefix
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.store.objects import Deadline
from sprawl.cloud.store.worker import open_store
from sprawl.cloud.tools.concurrency import run_concurrently
from sprawl.cloud.tools.progress import Progress
from sprawl.errors import ObjectDamaged
from sprawl.limits import BUCKET_CALL_TIMEOUT_S
from sprawl.log.catalogue.bucket_identity import (
    BINDING_STATE,
    CLUSTER_STATE,
    HISTORY_STATE,
    TAKEOVER_STATE,
    new_history,
)
from sprawl.log.checkpoint.offset_skips import pending_skip_state
from sprawl.log.store.boot_records import boot_state
from sprawl.log.store.environment import FOLDER_NAME
from sprawl.log.store.filesystem import sync_folder
from sprawl.log.store.journal import JOURNAL_NAME, make_journal
from sprawl.log.store.log_store import REPLICA_STATE, LogStore
from sprawl.system.clock import Clock

_UPLOAD_TIMEOUT_S: Final = 600
# States that tie a log to the cluster and the bucket prefix it was copied from.
_SOURCE_STATES: Final = frozenset(
    {CLUSTER_STATE, TAKEOVER_STATE, HISTORY_STATE, BINDING_STATE, REPLICA_STATE}
)


def restore_log(
    backup: Path,
    manifest: Manifest,
    folder: Path,
    *,
    cluster_id: str,
    boot_number: int,
    bucket: StoreLocation | None,
    progress: Progress,
    clock: Clock,
    import_log: Callable[[Path, Clock], None],
    warn: Callable[[str], None],
) -> None:
    """Verify a backup, and write its log below ``folder`` and its cloud objects to ``bucket``.

    ``bucket`` is None only if there are no objects. ``import_log`` converts the copy of a format 1
    backup's log. Raises ObjectDamaged if the backup is corrupt.
    """
    if fault := next(archive.find_faults(backup, manifest, progress), None):
        raise ObjectDamaged(f"backup {backup} is corrupt: {fault}")
    progress.start("Restoring the log", manifest.log_bytes)
    if manifest.format == LMDB_FORMAT:
        archive.write_file(folder / LMDB_FILE, archive.read_file(backup / LMDB_FILE, progress))
        import_log(folder / FOLDER_NAME, clock)
    else:
        with LogStore(folder, disk_bytes_max=0, is_new=True, clock=clock) as store:
            if not load_log(backup, manifest, store, progress):
                warn(
                    "a node or sprawlctl of version 0.3.0 took part in this backup, so transactions "
                    "that committed while it began may be partially restored"
                )
    owner = History(1, cluster_id, new_history().hex(), read_level(backup, manifest))
    _assign_identity(folder, manifest, owner, boot_number, clock)
    if bucket is not None:
        _upload_objects(backup, manifest, bucket, owner, progress=progress, clock=clock)
    sync_folder(folder / FOLDER_NAME)


def _assign_identity(
    folder: Path, manifest: Manifest, owner: History, boot_number: int, clock: Clock
) -> None:
    """Make the log look as if the new node had written it and shut down cleanly.

    ``owner`` has the new ids that tie the log to its cloud objects, if it has any.
    """
    states = boot_state(boot_number, manifest.end_lsn) | pending_skip_state(clock.now_ns())
    if manifest.object_keys:
        states[HISTORY_STATE] = bytes.fromhex(owner.history)
        states[CLUSTER_STATE] = bytes.fromhex(owner.cluster_id)
    if manifest.is_replica:
        # A replica bootstraps its cluster with leader epochs above those in its log.
        states[REPLICA_STATE] = b"1"
    with LogStore(folder, disk_bytes_max=0, is_new=False, clock=clock) as store:
        make_journal(store.path / JOURNAL_NAME, boot_number)
        store.record_journal()
        store.state.put(states, _SOURCE_STATES - states.keys())


def _upload_objects(
    backup: Path,
    manifest: Manifest,
    bucket: StoreLocation,
    owner: History,
    *,
    progress: Progress,
    clock: Clock,
) -> None:
    prefix = cluster_prefix(owner.cluster_id)
    total_bytes = manifest.size_bytes - manifest.log_bytes
    progress.start(f"Uploading to {bucket.bucket}/{prefix}", total_bytes)
    with closing(open_store(bucket)) as store:

        def put(key: str, data: bytes) -> None:
            store.put(prefix + key, data, Deadline(clock, _UPLOAD_TIMEOUT_S))
            progress.advance(len(data))

        store.prepare(Deadline(clock, BUCKET_CALL_TIMEOUT_S))
        for _, upload in run_concurrently(
            lambda key: put(key, (backup / OBJECTS_PREFIX / key).read_bytes()),
            manifest.object_keys,
            lambda key: manifest.files[OBJECTS_PREFIX + key].size_bytes,
        ):
            upload.result()
        put(HISTORY_KEY, msgspec.json.encode(owner))
