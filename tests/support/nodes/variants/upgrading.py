"""Patches that give a node one more feature level, as the next change of a format will."""

import os
import signal
import sys
from dataclasses import replace

from sprawl.cluster.membership.admin import finalization
from sprawl.cluster.membership.joining.discovery import Discovery
from sprawl.common.features import BASE_FEATURE_LEVEL, SUPPORTED_FEATURE_LEVEL
from sprawl.node.data import directory

NEXT_LEVEL = SUPPORTED_FEATURE_LEVEL + 1
STEPS = ("before-check", "after-check", "before-write", "after-write", "after-boot")
"""Only the coordinator of a finalization reaches the first two."""


def support_next_level():
    for name, module in list(sys.modules.items()):
        if name.startswith("sprawl") and "SUPPORTED_FEATURE_LEVEL" in vars(module):
            module.SUPPORTED_FEATURE_LEVEL = NEXT_LEVEL


def start_unfinalized():
    """Create a new directory at the base level, as the previous release would have."""
    support_next_level()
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
        if level == NEXT_LEVEL:
            _crash_if("after-write")

    directory.Directory.record_feature_level = record_and_crash
