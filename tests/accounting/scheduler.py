"""Interleave blocking functions in one thread, in an order that follows from a seed."""

import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from greenlet import getcurrent, greenlet

_START_DELAY_MAX = 12


@dataclass(eq=False)
class Task:
    """A function that waits for all earlier tasks with which it shares a lock."""

    function: Callable[[], None]
    locks: frozenset[str]


class Scheduler:
    """Runs one task at a time, and switches only when that task calls ``pause``."""

    def __init__(self) -> None:
        self.before_pause: Callable[[], None] = lambda: None
        """Sees the state that a task leaves, before another task can change it."""
        self._parent: greenlet | None = None

    def run(self, tasks: Sequence[Task], rng: random.Random) -> None:
        """Run the tasks to their end, or until one raises."""
        if len(tasks) == 1:
            tasks[0].function()
            return
        coroutines = {task: greenlet(task.function) for task in tasks}
        due_s = dict.fromkeys(tasks, 0.0)
        # Without these delays, only the first requests of a long task would meet the others.
        first_turns = {task: rng.randrange(_START_DELAY_MAX) for task in tasks[1:]}
        self._parent, turn = getcurrent(), 0
        try:
            while due_s:
                unblocked = _unblocked(list(due_s))
                task = min(unblocked, key=due_s.__getitem__)
                if (wait_s := due_s[task] - time.monotonic()) > 0:
                    time.sleep(wait_s)
                elif ready := [
                    one
                    for one in unblocked
                    if due_s[one] <= time.monotonic() and first_turns.get(one, 0) <= turn
                ]:
                    task = rng.choice(ready)
                due_s[task], turn = coroutines[task].switch(), turn + 1
                if coroutines[task].dead:
                    del due_s[task]
        finally:
            self._parent = None

    def pause(self, seconds: float = 0) -> None:
        """Let other tasks run, for at least ``seconds``."""
        self.before_pause()
        if self._parent is not None:
            self._parent.switch(time.monotonic() + seconds)
        elif seconds:
            time.sleep(seconds)

    @contextmanager
    def uninterrupted(self) -> Iterator[None]:
        """Keep other tasks from running, for example until the model has recorded a request."""
        self.pause()
        parent, self._parent = self._parent, None
        try:
            yield
        finally:
            self._parent = parent


def _unblocked(tasks: list[Task]) -> list[Task]:
    return [
        task
        for at, task in enumerate(tasks)
        if not any(task.locks & earlier.locks for earlier in tasks[:at])
    ]
