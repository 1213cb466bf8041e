"""Everything that a node takes from its host, apart from files, clocks and the event loop."""

import os
import random
from collections.abc import Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any, Final

from sprawl.log.store.threads import Threads
from sprawl.metrics.capacity import Capacity
from sprawl.metrics.system import LoadSampler, SystemLoad
from sprawl.node.network.ports import Ports, bind_ports
from sprawl.node.process import runtime
from sprawl.node.process.memory import usable_memory_bytes
from sprawl.settings import Settings
from sprawl.system.clock import Clock

if TYPE_CHECKING:
    import asyncio

    from sprawl.worker.host import Worker
    from sprawl.worker.work import CpuShare


class Platform:
    """The real host. The whole-node simulation overrides every method."""

    def threads(self) -> Threads:
        """Return the driver of the log's threads and the Raft thread."""
        return Threads()

    def bind_ports(self, settings: Settings) -> Ports:
        """Bind the node's sockets. Raises StartError."""
        return bind_ports(settings)

    def new_worker(
        self,
        module: str,
        *,
        spawn: Callable[[str, Coroutine[Any, Any, None]], asyncio.Task[None]],
        clock: Clock,
        share: CpuShare,
        environment: Mapping[str, str] | None = None,
    ) -> Worker:
        """Return a worker that runs the handlers of ``module``; see ``Worker``."""
        from sprawl.worker.host import Worker

        rng = random.Random(os.urandom(8))  # noqa: S311 # jitter
        return Worker(
            [module], spawn=spawn, clock=clock, rng=rng, share=share, environment=environment
        )

    def new_load_sampler(
        self,
        clock: Clock,
        directory: str,
        counters: Callable[[], Mapping[str, int]],
        link_bytes: Callable[[], int],
        task_count: Callable[[], int],
    ) -> LoadSampler:
        """Return the sampler of the host's and the process's load."""
        return SystemLoad(clock, directory, counters, link_bytes, task_count)

    def cpu_cores(self) -> float:
        """Return the number of usable cores, which is fractional under a quota."""
        return Capacity().cpu_cores()

    def memory_bytes(self) -> int:
        """Return the tightest cgroup limit, or the host's memory."""
        return usable_memory_bytes()

    def freeze_imports(self) -> None:
        """Exclude the imported objects from garbage collection."""
        runtime.freeze_imports()

    def freeze_startup_objects(self) -> None:
        """Collect the garbage of startup, and exclude the survivors from later collections."""
        runtime.freeze_startup_objects()


HOST: Final = Platform()
