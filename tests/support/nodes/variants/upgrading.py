"""Patches that start a node before the finalization of an upgrade, and crash it during that."""

import os
import signal
from dataclasses import replace

from sprawl.cluster.membership.admin import finalization
from sprawl.cluster.membership.joining.discovery import Discovery
from sprawl.common.features import BASE_FEATURE_LEVEL, SUPPORTED_FEATURE_LEVEL
from sprawl.node.data import directory

STEPS = ("before-check", "after-check", "before-write", "after-write", "after-boot")
"""Only the coordinator of a finalization reaches the first two."""


def start_unfinalized():
    """Create a new directory at the base level, as the previous release would have."""
    original = directory.next_identity

    def next_identity(found, *arguments):
        identity = original(found, *arguments)
        level = BASE_FEATURE_LEVEL
        return identity if found else replace(identity, feature_level=level, created_level=level)

    directory.next_identity = next_identity
    Discovery._take_newest_level = lambda _: None


def _crash_if(step):
    if os.environ["CRASH_STEP"] == step:
        os.kill(os.getpid(), signal.SIGKILL)


def _surround(name, before, after):
    original = getattr(finalization.Finalizer, name)

    async def surrounded(self):
        _crash_if(before)
        await original(self)
        _crash_if(after)

    setattr(finalization.Finalizer, name, surrounded)


def crash_at_step():
    start_unfinalized()
    _surround("_check_members", "before-check", "after-check")
    _surround("_raise_own_level", "before-write", "after-boot")
    record = directory.Directory.record_feature_level

    def record_and_crash(self, level):
        record(self, level)
        if level == SUPPORTED_FEATURE_LEVEL:
            _crash_if("after-write")

    directory.Directory.record_feature_level = record_and_crash
