"""Round priorities down to a few steps, as Kombu's Redis transport does. 0 is the highest."""

from typing import Any, Final

from sprawl.errors import InvalidRequest

PRIORITIES: Final = range(10)
STEP_HEADER: Final = "priority-step"
"""Names the step of a message that had to be published to step 0."""
PRIORITY_HEADER: Final = "sprawl-priority"
"""Makes the broker order such a message within step 0, if the queue has a limit per key."""
_DEFAULT_STEPS: Final = (0, 3, 6, 9)
_STEPS_BY_TEXT: Final[dict[str | None, int]] = {str(step): step for step in PRIORITIES}


def parse_steps(value: object) -> tuple[int, ...]:
    """Validate the transport option ``priority_steps``."""
    if value is None:
        return _DEFAULT_STEPS
    if not isinstance(value, list | tuple | range) or any(type(one) is not int for one in value):
        raise InvalidRequest(
            f"transport option priority_steps must be a list of integers, not {value!r}",
            code="invalid_parameter",
        )
    return tuple(step for step in value if step in PRIORITIES)


def parse_step(header: str | None) -> int:
    """Return the step that a ``STEP_HEADER`` names. A missing or invalid one counts as 0."""
    return _STEPS_BY_TEXT.get(header, 0)


def step_of(priority: Any, steps: tuple[int, ...]) -> int:
    """Return the step of a message's priority. An invalid priority counts as 0."""
    try:
        return max((step for step in steps if step <= int(priority)), default=0)
    except TypeError, ValueError:
        return 0
