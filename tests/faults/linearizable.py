"""Whether operations on one object may have happened one after another, each at a moment between its call and its answer.

In: operations with their times, and a model of the object. Out: nothing, or the operations of which none can be next. Invariants: one
that had no answer may happen at any time after its call, or never; no set of operations is tried twice with the same state. Time is
exponential in how many are open at once, so a caller keeps these few.
Source: Wing and Gong, Testing and verifying concurrent objects (1993); Lowe, Testing for linearizability (2017).
"""

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Protocol, TypeVar


class Operation(Protocol):
    """Called at ``t_inv`` and, if it ``is_answered``, over at ``t_ret``."""

    t_inv: int
    t_ret: int

    @property
    def is_answered(self) -> bool: ...


Op = TypeVar("Op", bound=Operation)
State = TypeVar("State", bound=Hashable)


def unexplained(
    operations: Sequence[Op], first: State, step: Callable[[State, Op], Iterable[State]]
) -> list[Op]:
    """Nothing when they are linearizable; else the answered ones that were due where the longest order ends.

    ``step`` gives the state after an operation, and none where the object would have answered otherwise.
    """
    # The last one that is put on the stack is tried first: those without an answer are needed least.
    ordered = sorted(operations, key=lambda op: (op.is_answered, -op.t_inv))
    start = (frozenset(range(len(ordered))), first)
    stack, tried = [start], {start}
    fewest, stuck = len(ordered) + 1, list[Op]()
    while stack:
        left, state = stack.pop()
        answered = [ordered[at] for at in left if ordered[at].is_answered]
        if not answered:
            return []
        due = min(op.t_ret for op in answered)
        if len(answered) < fewest:
            fewest, stuck = len(answered), [op for op in answered if op.t_inv <= due]
        for at in sorted(at for at in left if ordered[at].t_inv <= due):
            new = {(left - {at}, after) for after in step(state, ordered[at])} - tried
            tried |= new
            stack += new
    return stuck
