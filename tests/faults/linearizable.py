"""Linearizability checker for operations on one object.

An operation with no response may take effect at any time after its call, or never. Each (operation
set, state) pair is visited once. Time is exponential in the number of concurrent operations, so
callers must keep that small.

Source: Wing and Gong, Testing and verifying concurrent objects (1993); Lowe, Testing for
linearizability (2017).
"""

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Protocol


class Operation(Protocol):
    """An operation invoked at ``t_inv`` and, if ``is_answered``, completed at ``t_ret``."""

    t_inv: int
    t_ret: int

    @property
    def is_answered(self) -> bool: ...


def unexplained[Op: Operation, State: Hashable](
    operations: Sequence[Op], first: State, step: Callable[[State, Op], Iterable[State]]
) -> list[Op]:
    """Return the completed operations that block the longest linearization, if any.

    ``step`` returns the state after an operation, or nothing if the response contradicts the model.
    """
    # The stack is LIFO. Try operations with no response last, as they are least often needed.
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
