"""The ``Platform`` of a simulated node: virtual sockets and threads, and an idle host."""

import asyncio
import socket
from collections.abc import Callable, Mapping
from dataclasses import replace
from importlib import import_module
from typing import Any, Final

import orjson

from sprawl.errors import Closed, InternalError, SprawlError, Timeout
from sprawl.limits import GIB
from sprawl.metrics.registry import SystemSample
from sprawl.node.network.ports import Ports
from sprawl.node.platform import Platform
from sprawl.settings import Settings
from sprawl.settings.kafka_listeners import kafka_listeners
from sprawl.worker.work import Call, Response
from tests.simulation.bucket import RequestHeld
from tests.simulation.network import HOST, Network
from tests.simulation.scheduler import Process, Scheduler
from tests.simulation.threads import SimulatedThreads

_WORKER_LATENCY_NS: Final = 3_000_000
_HELD_RETRY_NS: Final = 100_000_000


class SimulatedPlatform(Platform):
    """The host of one process. ``on_worker_request`` gets the name of each request that runs."""

    def __init__(
        self, network: Network, process: Process, on_worker_request: Callable[[str], None]
    ) -> None:
        self._network: Final = network
        self._process: Final = process
        self._threads: Final = SimulatedThreads(network.scheduler, process)
        self._on_worker_request: Final = on_worker_request

    def threads(self) -> SimulatedThreads:
        return self._threads

    def bind_ports(self, settings: Settings) -> Ports:
        def bind(port: int, kind: int = socket.SOCK_STREAM) -> list[Any]:
            return [self._network.bind(self._process, port, kind)]

        return Ports(
            http=bind(settings.http_port),
            health=bind(settings.health_port),
            cluster=bind(settings.bind_port) + bind(settings.bind_port, socket.SOCK_DGRAM),
            kafka={
                replace(one, advertised=f"{HOST}:{one.port}"): bind(one.port)
                for one in kafka_listeners(settings)
            },
            sqs=bind(settings.sqs_port) if settings.sqs_port else [],
            address=HOST,
        )

    def new_worker(self, module: str, **_: Any) -> Any:
        return _Worker(self._network.scheduler, self._process, module, self._on_worker_request)

    def new_load_sampler(self, *_: Any) -> _IdleLoad:
        return _IdleLoad()

    def cpu_cores(self) -> float:
        return 4

    def memory_bytes(self) -> int:
        return 8 * GIB

    def freeze_imports(self) -> None:
        """Do nothing, because the simulation never collects garbage."""

    freeze_startup_objects = freeze_imports


class _IdleLoad:
    def __init__(self) -> None:
        fields = SystemSample.__struct_fields__
        self.latest = SystemSample(**dict.fromkeys(fields, 0))

    def sample(self) -> SystemSample:
        return self.latest

    def close(self) -> None:
        """Do nothing."""


class _Worker:
    """Runs each handler as one event. As in a process, it may run after its caller has given up."""

    def __init__(
        self, scheduler: Scheduler, process: Process, module: str, on_request: Callable[[str], None]
    ) -> None:
        self.is_stopped = False
        self._scheduler, self._process, self._on_request = scheduler, process, on_request
        self._handlers: Final = import_module(module).handlers()
        self._pending: Final[dict[asyncio.Future[Response], None]] = {}

    async def call(
        self, name: str, members: Mapping[str, object], *body: Any, timeout_s: float, **_: Any
    ) -> Response:
        if self.is_stopped:
            raise Closed("the worker was stopped")
        call = Call(_through_json(members), memoryview(b"".join(body)), lambda: timeout_s)
        response = asyncio.get_running_loop().create_future()
        self._pending[response] = None
        self._later(self._scheduler.run_off_loop, self._execute, name, call, response)
        try:
            async with asyncio.timeout(timeout_s):
                return await response
        except TimeoutError:
            raise Timeout(f"worker request {name} timed out after {timeout_s:g} s") from None
        finally:
            del self._pending[response]

    async def stop(self) -> None:
        self.is_stopped = True
        for response in self._pending:
            _complete(response, Closed("the worker was stopped"))

    def _later(self, callback: Callable[..., None], *arguments: object) -> None:
        delay_ns = self._scheduler.draw_delay_ns(_WORKER_LATENCY_NS)
        self._scheduler.after(delay_ns, self._process, callback, *arguments)

    def _execute(self, name: str, call: Call, response: asyncio.Future[Response]) -> None:
        if self.is_stopped:
            return
        arguments = self._scheduler.run_off_loop, self._execute, name, call, response
        if (stalled_ns := self._process.worker_resumes_ns - self._scheduler.now_ns) > 0:
            self._scheduler.after(stalled_ns, self._process, *arguments)
            return
        self._on_request(name)
        result: Response | SprawlError
        try:
            result = self._handlers[name](call)
            result = Response(_through_json(result.members), memoryview(bytes(result.body)))
        except RequestHeld:
            self._scheduler.after(_HELD_RETRY_NS, self._process, *arguments)
            return
        except SprawlError as error:
            result = error
        except Exception as error:  # noqa: BLE001 # the worker process survives it too
            self._scheduler.report(f"worker request {name} failed", error)
            result = InternalError(f"{name}: {type(error).__name__}")
        self._later(_complete, response, result)


def _complete(response: asyncio.Future[Response], result: Response | SprawlError) -> None:
    if not response.done():
        (response.set_result if isinstance(result, Response) else response.set_exception)(result)


def _through_json(members: Mapping[str, object]) -> Any:
    return orjson.loads(orjson.dumps(members))
