"""Patches with which a node merges all of its builds on request, however recent they are.

A file ``<data directory>.merge`` requests a pass. The coordinator deletes it when the pass is done,
or just before it kills itself after the step that the file names.
"""

import asyncio
import os
import signal
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from unittest.mock import patch

from sprawl.cloud.commit.recorder import Recorder
from sprawl.cloud.commit.slot_leaders import SlotLeaders
from sprawl.cloud.commit.slot_requests import Append
from sprawl.cloud.merge import candidates, committer, merger, repair, staging
from sprawl.cloud.store.client import RemoteStore
from sprawl.cloud.store.layout import is_merge_record_key
from sprawl.cloud.store.prefix import Prefix
from sprawl.cloud.tier import CloudTier
from sprawl.errors import SprawlError

# Each step's method, and a condition on its first argument.
STEPS = {
    "stage": (RemoteStore, "call", lambda name: name == "merge.write"),
    "announce": (Recorder, "begin_upload", lambda keys: any(map(is_merge_record_key, keys))),
    "record": (Prefix, "put", is_merge_record_key),
    "copy segment": (RemoteStore, "copy", lambda key: "trash/data" in key),
    "copy manifest": (RemoteStore, "copy", lambda key: "trash/_sprawl/manifest" in key),
    "copy topics": (RemoteStore, "copy", lambda key: "trash/_sprawl/topics" in key),
    "first slot": (SlotLeaders, "require", lambda operation: isinstance(operation, Append)),
    "inventory": (committer.MergeCommitter, "_update_inventory", bool),
    "trash topics": (Prefix, "delete", lambda key: key.startswith("_sprawl/topics")),
    "trash segment": (Prefix, "delete", lambda key: key.startswith("data")),
    "delete record": (Prefix, "delete", is_merge_record_key),
}


def after_step(step, action):
    """Return a patch that awaits ``action`` after a step."""
    owner, name, matches = STEPS[step]
    method = getattr(owner, name)

    async def wrapper(self, first, *arguments, **options):
        result = await method(self, first, *arguments, **options)
        if matches(first):
            await action()
        return result

    return patch.object(owner, name, wrapper)


async def _merge(tier, trigger):
    async def die():
        os.write(2, f"killed after {step}\n".encode())
        trigger.unlink()
        os.kill(os.getpid(), signal.SIGKILL)

    await tier.recorder.reconcile()
    await tier.flush_metadata()
    with ExitStack() as patches:
        patches.enter_context(patch.object(merger.Merger, "_final_ns", lambda *_: 0))
        patches.enter_context(patch.object(candidates, "_SHORT_RETENTION_S", {}))
        patches.enter_context(patch.object(staging, "SEGMENT_BYTES", 16_384))
        if step := trigger.read_text():
            patches.enter_context(patch.object(committer, "MANIFEST_BATCH_BYTES", 1))
            patches.enter_context(after_step(step, die))
        tier.merger._next_visit_ns = 0
        await tier.merger.run_pass()
    trigger.unlink()


def install():
    trigger, run = Path(sys.argv[-1].partition("=")[2] + ".merge"), CloudTier.run

    async def poll(tier):
        while True:
            await asyncio.sleep(0.2)
            if tier.revisions.is_writable and await asyncio.to_thread(trigger.exists):
                with suppress(SprawlError, FileNotFoundError):
                    await _merge(tier, trigger)

    async def run_and_poll(self):
        await asyncio.gather(run(self), poll(self))

    CloudTier.run = run_and_poll
    if "NO_SCHEDULED_REPAIRS" in os.environ:
        repair.MergeRepair.schedule = lambda *_: asyncio.sleep(0, set())
