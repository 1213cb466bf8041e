"""The host of the agreement: its thread, and the seam to the event loop.

In: frames of the links, commands of the other rooms. Out: frames for the links, outcomes, the
newest ``ClusterState``. Invariants: the engine, its files and their syncs are touched by one thread
alone; the loop never waits for it but in ``await``; callbacks run in the loop, and one that raises
is reported and repeats nothing. Source: docs/design/control.md.
"""

import asyncio
import contextlib
import functools
import logging
import queue
import shutil
import threading
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from random import Random
from typing import Any, Final, TypeVar

from sprawl.clock import Clock
from sprawl.cluster.control.commands import KEY_BYTES, Command, Found, encode_request
from sprawl.cluster.control.consensus import FOLDER_NAME, Consensus, Output
from sprawl.cluster.control.engine import Timing
from sprawl.cluster.control.state import ClusterState
from sprawl.cluster.control.state_machine import Outcome
from sprawl.errors import Closed, DiskFailed, SprawlError, Timeout, Unavailable
from sprawl.limits import (
    CONTROL_INBOX_MAX,
    CONTROL_PROPOSALS_MAX,
    CONTROL_TICK_S,
    CONTROL_TIMEOUT_S,
)
from sprawl.log.place import sync_folder

_log: Final = logging.getLogger("sprawl.cluster")
_Value = TypeVar("_Value")
_Work = Callable[[Consensus], object]
# Seconds that the thread has to say whether a command was sent; it may hang in a sync.
_ASK_TIMEOUT_S: Final = 0.2
# Seconds between two looks of a node without others; whatever arrives wakes it.
_ALONE_S: Final = 1.0
# Seconds between two requests to another node to lead: it has to catch up first.
_HAND_OVER_S: Final = 0.1


class Control:
    """What this node agrees on with the others; made, started and stopped on the loop.

    ``founding`` makes a cluster of one where there is none yet; a node without it waits until the
    ``voters`` of a cluster take it in (``Join``, proposed at one of them). What the directory says
    about an earlier start comes first. ``send(node_id, body)`` may lose frames, never repeat or
    change them. ``rng`` names commands, so each start needs another seed. ``on_change`` gets each
    new state, ``on_failed`` the one error after which this room is dead.
    """

    def __init__(
        self,
        directory: Path,
        node_id: str,
        *,
        clock: Clock,
        rng: Random,
        send: Callable[[str, bytes], object],
        on_change: Callable[[ClusterState], None],
        on_failed: Callable[[SprawlError], None],
        founding: Callable[[], Awaitable[Found]] | None = None,
        voters: Sequence[str] = (),
        timing: Timing | None = None,
    ) -> None:
        assert founding is None or not voters, "a node founds a cluster or joins one"
        self.state = ClusterState(node_id)
        self._folder = directory / FOLDER_NAME
        self._node_id = node_id
        self._clock = clock
        self._rng = rng
        self._jitter = Random(rng.random())  # noqa: S311
        self._send = send
        self._on_change = on_change
        self._on_failed = on_failed
        self._founding = founding
        self._voters = (node_id,) if founding is not None else tuple(voters)
        self._timing = timing
        self._inbox: queue.SimpleQueue[_Work | None] = queue.SimpleQueue()
        self._proposals: dict[bytes, asyncio.Future[Outcome]] = {}
        self._watchers: list[tuple[Callable[[ClusterState], bool], asyncio.Future[None]]] = []
        self._failure: SprawlError | None = None
        self._thread = threading.Thread(target=self._run, name="sprawl-control", daemon=True)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._opened: asyncio.Future[None] | None = None
        self._ended = asyncio.Event()

    @property
    def is_leader(self) -> bool:
        """Whether this node leads the agreement, as far as it knows; act with ``state.term``."""
        return self.state.is_leader

    async def start(self, timeout_s: float = CONTROL_TIMEOUT_S) -> None:
        """Opens the files; a node alone leads and has its cluster on return.

        Raises StartError for files that cannot be trusted, DiskFull and DiskFailed, and holds
        nothing then.
        """
        self._loop = asyncio.get_running_loop()
        self._opened = self._loop.create_future()
        self._thread.start()
        try:
            await self._opened
            if self.state.voters == {self._node_id}:
                await self.wait(lambda state: state.is_leader, timeout_s)
                if self._founding is not None and not self.state.cluster_id:
                    outcome = await self.propose(await self._founding(), timeout_s)
                    assert outcome.is_ok, outcome
        except BaseException:
            await self.stop()
            raise

    async def stop(self) -> None:
        """Ends the thread and gives the files back; what waits for an outcome gets ``Closed``."""
        if self._thread.ident is None:
            return
        self._inbox.put(None)
        await self._ended.wait()
        self._thread.join()

    def receive(self, node_id: str, body: bytes) -> None:
        """A frame of a peer that its link has authenticated; dropped when too many wait."""
        if self._inbox.qsize() < CONTROL_INBOX_MAX:
            self._inbox.put(
                lambda consensus: consensus.receive(node_id, body, self._clock.monotonic_ns())
            )

    async def propose(self, command: Command, timeout_s: float = CONTROL_TIMEOUT_S) -> Outcome:
        """Has a command agreed on, whoever leads; ``state`` shows what it did on return.

        Raises Unavailable when it certainly was not agreed on in time, Timeout when it may be yet,
        TooLarge, and Closed.
        """
        key = self._rng.randbytes(KEY_BYTES)
        request = encode_request(key, command)
        if len(self._proposals) >= CONTROL_PROPOSALS_MAX:
            raise Unavailable(
                f"{CONTROL_PROPOSALS_MAX} commands wait to be agreed on",
                code="busy",
                retry_after_s=1,
            )
        outcome: asyncio.Future[Outcome] = self._future()
        self._proposals[key] = outcome
        self._inbox.put(lambda consensus: consensus.propose(key, request))
        try:
            async with asyncio.timeout(timeout_s):
                return await outcome
        except TimeoutError:
            if await self._ask(lambda consensus: consensus.forget(key), default=True):
                name = type(command).__name__
                raise Timeout(
                    f"{name} was not agreed on in {timeout_s} s, and may be yet"
                ) from None
            raise Unavailable(self._missing(), retry_after_s=1) from None
        except asyncio.CancelledError:
            self._inbox.put(lambda consensus: consensus.forget(key))
            raise
        finally:
            del self._proposals[key]

    async def go_on_alone(self, gone: str) -> str:
        """Has this node lead without the only other voter, which is lost for good; why not, or nothing once it does.

        Raises Timeout and Closed.
        """
        answer: asyncio.Future[str] = self._future()
        self._inbox.put(lambda consensus: self._call(_answer, answer, consensus.go_on_alone(gone)))
        try:
            async with asyncio.timeout(CONTROL_TIMEOUT_S):
                why = await answer
        except TimeoutError:
            raise Timeout("the agreement of this node does not answer, and may do it yet") from None
        if not why:
            await self.wait(lambda state: state.is_leader)
        return why

    async def wait(
        self, is_so: Callable[[ClusterState], bool], timeout_s: float = CONTROL_TIMEOUT_S
    ) -> ClusterState:
        """The first state of which ``is_so`` holds. Raises Timeout and Closed."""
        if not is_so(self.state):
            seen: asyncio.Future[None] = self._future()
            watcher = (is_so, seen)
            self._watchers.append(watcher)
            try:
                async with asyncio.timeout(timeout_s):
                    await seen
            except TimeoutError:
                raise Timeout(f"the cluster did not get there within {timeout_s} s") from None
            finally:
                if watcher in self._watchers:
                    self._watchers.remove(watcher)
        return self.state

    def hand_over(self, node_id: str | None = None) -> None:
        """Asks another voter to lead, or the one named; it may not."""
        self._inbox.put(lambda consensus: consensus.hand_over(node_id))

    async def transfer_leadership(
        self, node_id: str | None = None, timeout_s: float = CONTROL_TIMEOUT_S
    ) -> bool:
        """Has another voter lead, or the one named; whether this node no longer does."""
        loop = asyncio.get_running_loop()
        end_s = loop.time() + timeout_s
        while self.state.is_leader and len(self.state.voters) > 1 and loop.time() < end_s:
            self.hand_over(node_id)
            try:
                await self.wait(lambda state: not state.is_leader, _HAND_OVER_S)
            except Timeout:
                continue
        return not self.state.is_leader

    def _missing(self) -> str:
        count = len(self.state.voters)
        why = f"nobody leads the cluster: a majority of its {count} voters has to be reached"
        if count == 2:
            why += (
                "; when one is lost for good, say on the host of the other one: sprawlctl cluster remove "
                "NODE_ID --force"
            )
        return why

    def _future(self) -> "asyncio.Future[Any]":
        if self._loop is None or self._ended.is_set():
            raise self._failure or Closed("the agreement of this node is not running")
        return self._loop.create_future()

    async def _ask(self, question: Callable[[Consensus], bool], *, default: bool) -> bool:
        """What the thread answers; ``default`` when it does not."""
        answer: asyncio.Future[bool] = self._future()

        def ask(consensus: Consensus) -> None:
            self._call(_answer, answer, question(consensus))

        self._inbox.put(ask)
        try:
            async with asyncio.timeout(_ASK_TIMEOUT_S):
                return await answer
        except TimeoutError:
            return default

    def _deliver(self, output: Output) -> None:
        for node_id, body in output.frames:
            self._send(node_id, body)
        if output.state is not None:
            self._swap(output.state)
        for key, outcome in output.outcomes:
            if key in self._proposals:
                _answer(self._proposals[key], outcome)

    def _swap(self, state: ClusterState) -> None:
        self.state = state
        for watcher in list(self._watchers):
            if watcher[0](state):
                _answer(watcher[1], None)
        try:
            self._on_change(state)
        except Exception:  # noqa: BLE001 - reported below
            # What was agreed on stays so: the others must not wait for a defect of one listener.
            _log.exception("a listener failed at a change of the cluster")

    def _close(self, failure: SprawlError | None) -> None:
        """The thread has ended: nothing that waits will hear of it again."""
        self._ended.set()
        self._failure = failure
        closed = failure or Closed("the node stops")
        waiting: list[asyncio.Future[Any]] = [*self._proposals.values()]
        waiting += [seen for _, seen in self._watchers]
        is_open = self._opened is not None and self._opened.done()
        if failure is not None and self._opened is not None and not is_open:
            self._opened.set_exception(failure)
        for future in waiting:
            if not future.done():
                future.set_exception(closed)
        if failure is not None and is_open:
            self._on_failed(failure)

    # --- On the thread. ---

    def _call(self, function: Callable[..., None], *arguments: object) -> None:
        assert self._loop is not None, "the thread is started by the loop"
        self._loop.call_soon_threadsafe(function, *arguments)

    def _run(self) -> None:
        failure: SprawlError | None = None
        try:
            self._work()
        except SprawlError as error:
            failure = error
        except BaseException as error:  # noqa: BLE001 - whatever ends this thread ends the node
            failure = DiskFailed(f"the agreement ended: {type(error).__name__}: {error}")
            failure.__cause__ = error
        finally:
            self._call(self._close, failure)

    def _work(self) -> None:
        now_ns = self._clock.monotonic_ns
        consensus = Consensus(
            self._folder,
            self._node_id,
            self._voters,
            rng=self._jitter,
            now_ns=now_ns(),
            timing=self._timing,
        )
        try:
            is_open, is_more = False, True
            while True:
                if not is_more and not self._take_work(consensus):
                    return
                consensus.tick(now_ns())
                output = consensus.take()
                is_more = output.is_more
                if output.frames or output.outcomes or output.state is not None:
                    self._call(self._deliver, output)
                if not is_open and self._opened is not None:
                    is_open = True
                    self._call(functools.partial(_answer, self._opened, None))
        finally:
            consensus.close()

    def _take_work(self, consensus: Consensus) -> bool:
        """Waits for something to do, or a moment, and does all of it; False when it is to end."""
        try:
            wait_s = _ALONE_S if consensus.is_alone else CONTROL_TICK_S
            work = self._inbox.get(timeout=wait_s)
            while work is not None:
                work(consensus)
                work = self._inbox.get_nowait()
        except queue.Empty:
            return True
        return False


def forget_cluster(directory: Path) -> None:
    """Makes a node one that was never in a cluster; call it while no ``Control`` runs there.

    For a node alone in its cluster that shall join another, and for one that was removed. A crash
    leaves all of it or nothing. Raises OSError.
    """
    gone = directory / (FOLDER_NAME + ".gone")
    shutil.rmtree(gone, ignore_errors=True)
    with contextlib.suppress(FileNotFoundError):
        (directory / FOLDER_NAME).rename(gone)
        sync_folder(directory)
        shutil.rmtree(gone)


def _answer(future: "asyncio.Future[_Value]", value: _Value) -> None:
    if not future.done():
        future.set_result(value)
