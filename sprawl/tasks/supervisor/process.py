"""The supervisor's handle of one worker process."""

import asyncio
import math
import os
import signal
import socket
import sys
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from typing import Final, NamedTuple, Self

import msgspec

from sprawl.tasks.supervisor.channel import Channel, Settings
from sprawl.tasks.supervisor.journal import JOURNAL_BYTES, Journal

# Writing a mapped file on a disk can block. Containers have this even with a read-only root.
_MEMORY_DIRECTORY: Final = "/dev/shm" if sys.platform == "linux" else None  # noqa: S108


class Environment(NamedTuple):
    """The directory and the variables of the command, before the application could change them."""

    directory: str
    variables: Mapping[str, str]


class Ending(NamedTuple):
    """How a process ended while it ran tasks.

    Attributes:
        description: A phrase that follows "the worker process".
        is_external: The cause may be no task at all, as when the kernel or an operator kills it.
        overdue: The runs for whose time limit it was killed.
        is_blocked: Its event loop was blocked, so any task may have made those runs overdue.
    """

    description: str
    is_external: bool = False
    overdue: frozenset[int] = frozenset()
    is_blocked: bool = False


class WorkerProcess:
    """A spawned process, in a process group of its own. Times are monotonic.

    Attributes:
        lease_s: The lease duration of each subscription from which it has pulled.
        replace_reason: Set once it has asked to be replaced.
        is_draining: The supervisor has sent it ``Drain``.
        is_interrupted: The supervisor has sent it ``Interrupt``.
        exit_by_s: When to kill it if it is still draining.
        ending: Set if the supervisor has killed it.
        extend_at_s: The earliest time at which to extend its leases, if it is blocked.
    """

    def __init__(
        self,
        process: asyncio.subprocess.Process,
        channel: Channel,
        journal: Journal,
        resources: ExitStack,
    ) -> None:
        self.pid: Final = process.pid
        self.channel: Final = channel
        self.journal: Final = journal
        self.lease_s: Final[dict[str, float]] = {}
        self.replace_reason: str | None = None
        self.is_draining = self.is_interrupted = False
        self.exit_by_s = math.inf
        self.ending: Ending | None = None
        self.extend_at_s = 0.0
        self._process = process
        self._resources = resources

    @classmethod
    async def spawn(cls, settings: Settings, environment: Environment) -> Self:
        """Start a process."""
        with ExitStack() as kept, ExitStack() as passed:
            ours, theirs = socket.socketpair()
            kept.callback(ours.close)
            passed.enter_context(theirs)
            lifeline, held = os.pipe()
            kept.callback(os.close, held)
            passed.callback(os.close, lifeline)
            memory = passed.enter_context(tempfile.TemporaryFile(dir=_MEMORY_DIRECTORY)).fileno()
            os.ftruncate(memory, JOURNAL_BYTES)
            descriptors = (theirs.fileno(), memory, lifeline)
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-m", "sprawl.tasks.supervisor.child"),
                msgspec.json.encode(settings),
                *map(str, descriptors),
                pass_fds=descriptors,
                cwd=environment.directory,
                env=environment.variables,
                start_new_session=True,  # Ctrl-C must not reach the subprocesses of tasks.
            )
            return cls(process, await Channel.open(ours), Journal(memory), kept.pop_all())

    def kill(self, ending: Ending) -> None:
        """Kill the process and its subprocesses."""
        self.ending = self.ending or ending
        self._kill_group()

    async def wait(self) -> int:
        """Wait for the process to end, kill the subprocesses that it has left, and return its status."""
        status = await self._process.wait()
        self._kill_group()
        return status

    def close(self) -> None:
        """Release the resources of a process that has ended."""
        self.channel.close()
        self._resources.close()

    def _kill_group(self) -> None:
        # macOS reports a group of zombies with EPERM.
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, signal.SIGKILL)


def ending_of(status: int) -> Ending:
    """Describe an exit status that the supervisor has not caused."""
    if status >= 0:
        return Ending(f"exited with status {status}")
    if status == -signal.SIGKILL:
        return Ending("was killed by SIGKILL, possibly for lack of memory", is_external=True)
    names = {number.value: number.name for number in signal.Signals}
    return Ending(f"was killed by {names.get(-status, f'signal {-status}')}")
