"""Turn a backup into the data directory of a new cluster's first node.

The new cluster gets its own id and therefore its own prefix in the bucket. It shares no files or
objects with the source cluster, which may still be running. A node refuses to start from a restore
that was killed, because ``node.json`` is written first and the log is moved into place last.
"""

import os
import secrets
import shutil
from contextlib import closing
from pathlib import Path
from typing import Final

import msgspec

from sprawl._native import __version__
from sprawl.backup import archive
from sprawl.backup.archive import LOG_FILE, OBJECTS_PREFIX, Manifest
from sprawl.backup.progress import Progress
from sprawl.clock import Clock
from sprawl.cloud.store.bucket_reader import History
from sprawl.cloud.store.layout import HISTORY_KEY, cluster_prefix
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.store.objects import Deadline
from sprawl.cloud.store.worker import open_store
from sprawl.cluster.first_epoch import write_first_epoch
from sprawl.errors import ObjectDamaged
from sprawl.limits import BUCKET_CALL_TIMEOUT_S
from sprawl.log.catalogue.segments import (
    BINDING_STATE,
    CLUSTER_STATE,
    HISTORY_STATE,
    TAKEOVER_STATE,
    new_history,
)
from sprawl.log.store.boot_records import start_state
from sprawl.log.store.filesystem import sync_folder
from sprawl.log.store.journal import JOURNAL_NAME, make_journal
from sprawl.log.store.log_store import FOLDER_NAME, REPLICA_STATE, LogStore
from sprawl.model import node_id_of
from sprawl.node.directory import Identity, new_directory
from sprawl.node.restore import STAGING_NAME, remove_partial_restore

_UPLOAD_TIMEOUT_S: Final = 600
# States that tie a log to the cluster and the bucket prefix it was copied from.
_SOURCE_STATES: Final = frozenset(
    {CLUSTER_STATE, TAKEOVER_STATE, HISTORY_STATE, BINDING_STATE, REPLICA_STATE}
)


def restore_backup(
    backup: Path,
    manifest: Manifest,
    path: Path,
    *,
    bind_port: int,
    node_id: str,
    bucket: StoreLocation | None,
    progress: Progress,
    clock: Clock,
) -> Identity:
    """Verify a backup and restore it into the empty or absent directory ``path``.

    Return the new node's identity. ``bucket`` receives the backup's cloud objects, and is None only
    if there are none. Raise StartError if ``path`` is not empty and ObjectDamaged if the backup is
    corrupt.
    """
    is_new = not path.exists()
    with new_directory(
        str(path),
        bind_port,
        node_id,
        __version__,
        lambda: node_id_of(os.urandom(16)),
        cluster_id=secrets.token_hex(16),
    ) as directory:
        identity, staging, history = directory.identity, path / STAGING_NAME, new_history()
        try:
            directory.record_start(with_log=True)
            if fault := next(archive.find_faults(backup, manifest, progress), None):
                raise ObjectDamaged(f"backup {backup} is corrupt: {fault}")
            progress.start("Restoring the log", manifest.files[LOG_FILE].size_bytes)
            archive.write_file(staging / LOG_FILE, archive.read_file(backup / LOG_FILE, progress))
            _assign_identity(staging, manifest, identity, history, clock)
            if bucket is not None:
                owner = History(1, identity.cluster_id, history.hex())
                _upload_objects(backup, manifest, bucket, owner, progress=progress, clock=clock)
            write_first_epoch(path, clock.now_ns())
        except BaseException:
            remove_partial_restore(path, is_made=is_new)
            raise
        sync_folder(staging / FOLDER_NAME)
        (staging / FOLDER_NAME).rename(path / FOLDER_NAME)
        shutil.rmtree(staging)
        sync_folder(path)
        directory.record_clean_stop()
    return identity


def _assign_identity(
    folder: Path, manifest: Manifest, identity: Identity, history: bytes, clock: Clock
) -> None:
    """Make the log look as if the new node had written it and shut down cleanly.

    ``history`` is the new id that ties the log to its cloud objects, if it has any.
    """
    states = start_state(identity.boot_counter, manifest.end_lsn)
    if manifest.object_keys:
        states[HISTORY_STATE] = history
        states[CLUSTER_STATE] = bytes.fromhex(identity.cluster_id)
    if manifest.is_replica:
        # A replica bootstraps its cluster with leader epochs above those in its log.
        states[REPLICA_STATE] = b"1"
    with LogStore(folder, disk_bytes_max=0, is_new=False, clock=clock) as store:
        make_journal(store.path / JOURNAL_NAME, identity.boot_counter)
        store.put_commit((), state=states, state_deletes=_SOURCE_STATES - states.keys())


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
    total_bytes = manifest.size_bytes - manifest.files[LOG_FILE].size_bytes
    progress.start(f"Uploading to {bucket.bucket}/{prefix}", total_bytes)
    with closing(open_store(bucket)) as store:

        def put(key: str, data: bytes) -> None:
            store.put(prefix + key, data, Deadline(clock, _UPLOAD_TIMEOUT_S))
            progress.advance(len(data))

        store.prepare(Deadline(clock, BUCKET_CALL_TIMEOUT_S))
        for key in manifest.object_keys:
            put(key, (backup / OBJECTS_PREFIX / key).read_bytes())
        put(HISTORY_KEY, msgspec.json.encode(owner))
