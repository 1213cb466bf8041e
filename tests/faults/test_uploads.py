"""Row M3: leftovers of a killed upload are removed within an hour of virtual time.

Each segment is a single PUT, so only a directory store is left with a partial file.
"""

import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from sprawl.cloud.plan.planner import (
    Delete,
    Done,
    List,
    Listed,
    ListUploads,
    Result,
    Tick,
    UploadPlanner,
    UploadsListed,
)
from sprawl.cloud.store.folder import FolderStore
from sprawl.cloud.store.location import parse_location
from sprawl.cloud.store.objects import Deadline
from sprawl.system.clock import SECOND_NS, SystemClock

pytestmark = [pytest.mark.fault, pytest.mark.M3]

_CALL_S: Final = 60
_HOUR_NS: Final = 3_600 * SECOND_NS
# Writes the temporary file and never renames it.
_PUTTING: Final = """
import os, signal, sys
from sprawl.system.clock import SystemClock
from sprawl.cloud.store.folder import FolderStore
from sprawl.cloud.store.objects import Deadline
from sprawl.cloud.store.location import parse_location

def hang(handle):
    print("written", flush=True)
    signal.pause()

store, deadline = FolderStore(parse_location(sys.argv[1], bucket="bucket", region="")), Deadline(SystemClock(), 60)
store.prepare(deadline)
os.fdatasync = hang
store.put("data/half", bytes(1 << 20), deadline)
"""


def test_leftovers_of_a_killed_upload_are_removed_within_an_hour(tmp_path: Path) -> None:
    endpoint = f"file://{tmp_path}"
    command = [sys.executable, "-c", _PUTTING, endpoint]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "written\n"
        process.kill()
    store, deadline = (
        FolderStore(parse_location(endpoint, bucket="bucket", region="")),
        Deadline(SystemClock(), _CALL_S),
    )
    (left,) = store.uploads("", deadline)
    planner, now_ns = UploadPlanner(age_s=0, local_bytes_max=0), left.begun_ns
    planner.receive(Tick(), now_ns)
    while store.uploads("", deadline):
        assert now_ns < left.begun_ns + _HOUR_NS, "it is still there"
        now_ns = planner.wakes_ns(now_ns)
        planner.receive(Tick(), now_ns)
        while (effect := planner.take()) is not None:
            result: Result = Done()
            match effect:
                case ListUploads():
                    result = UploadsListed(tuple(store.uploads("", deadline)))
                case List():
                    result = Listed((), frozenset())
                case Delete((), uploads):
                    for upload in uploads:
                        store.abort(upload, deadline)
            planner.complete(effect, result, now_ns)
    assert now_ns > left.begun_ns + _HOUR_NS // 4, "an active upload must not be removed"
