"""Patches for tests of an upgrade that is not finalized."""

import os
import signal
from dataclasses import replace

from sprawl.cluster.membership.admin.finalization import Finalizer
from sprawl.cluster.membership.joining.discovery import Discovery
from sprawl.features import AUTOMATIC_LEVEL_MAX
from sprawl.node.data import directory

STEPS = ("before-check", "after-check", "before-write", "after-write", "after-boot")
"""Only the coordinator of a finalization reaches the first two."""


def start_unfinalized():
    original = directory.next_identity

    def next_identity(found, *arguments):
        identity = original(found, *arguments)
        return identity if found else replace(identity, feature_level=AUTOMATIC_LEVEL_MAX)

    directory.next_identity = next_identity
    Discovery._take_newest_level = lambda _: None


def _crash_if(step):
    if os.environ["CRASH_STEP"] == step:
        os.kill(os.getpid(), signal.SIGKILL)


def _surround(name, before, after):
    original = getattr(Finalizer, name)

    async def surrounded(self):
        _crash_if(before)
        await original(self)
        _crash_if(after)

    setattr(Finalizer, name, surrounded)


def crash_at_step():
    start_unfinalized()
    _surround("_check_members", "before-check", "after-check")
    _surround("_raise_own_level", "before-write", "after-boot")
    record = directory.Directory.record_feature_level

    def record_and_crash(self, level):
        record(self, level)
        if level > AUTOMATIC_LEVEL_MAX:
            _crash_if("after-write")

    directory.Directory.record_feature_level = record_and_crash
