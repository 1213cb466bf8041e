"""Move a backup's manifest parts from its file of state records into one file per day.

Few days change between two backups, so an incremental backup links most of these files.

The leaders still send all parts, about 36 MB per TB, because only those show which segments a merge
or an erasure has replaced.
"""

from collections.abc import Iterable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.backup import archive
from sprawl.backup.archive import CATALOGUE_PREFIX, STATES_FILE, Digest
from sprawl.backup.base import BaseBackup
from sprawl.backup.state_files import encode_state, read_states, write_states
from sprawl.cloud.store.layout import object_day
from sprawl.cloud.tools.progress import NO_PROGRESS
from sprawl.limits import MIB
from sprawl.log.catalogue.manifest_records import MANIFEST_STATE, decode_manifest_state

_BUFFER_BYTES_MAX: Final = 32 * MIB


def split_catalogue(folder: Path, base: BaseBackup | None) -> dict[str, Digest]:
    """Edit the unfinished backup in ``folder``, and return the changed files."""
    with TemporaryDirectory(dir=folder) as scratch:
        (days := Path(scratch, "days")).mkdir()
        states = read_states((folder / STATES_FILE).rename(Path(scratch, "states")))
        files = {STATES_FILE: write_states(folder, _extract_parts(states, days))}
        for day in sorted(days.iterdir()):
            name = CATALOGUE_PREFIX + day.name
            if base is not None and base.files.get(name) == archive.digest_of(
                archive.read_file(day, NO_PROGRESS)
            ):
                files[name] = base.link(name, folder / name)
            else:
                files[name] = archive.write_file(folder / name, archive.read_file(day, NO_PROGRESS))
    return files


def _extract_parts(
    states: Iterable[tuple[bytes, bytes]], days: Path
) -> Iterator[tuple[bytes, bytes]]:
    """Append the manifest parts to files in ``days``, and yield the other records."""
    buffers: dict[str, list[bytes]] = {}
    size_bytes = 0
    for name, value in states:
        if not name.startswith(MANIFEST_STATE):
            yield name, value
            continue
        day = object_day(SegmentManifest(decode_manifest_state(name, value)[1]).key)
        buffers.setdefault(day, []).append(encode_state(name, value))
        size_bytes += len(value)
        if size_bytes >= _BUFFER_BYTES_MAX:
            _append_buffers(buffers, days)
            buffers, size_bytes = {}, 0
    _append_buffers(buffers, days)


def _append_buffers(buffers: dict[str, list[bytes]], days: Path) -> None:
    for day, records in buffers.items():
        with (days / day).open("ab") as file:
            file.writelines(records)
