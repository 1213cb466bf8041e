"""Store what a ``TaskError`` needs in the reason of a failed attempt, and read it from there."""

import builtins
import textwrap
from typing import Final

from django.tasks.base import TaskError

from sprawl.client.final_failure import with_traceback
from sprawl.errors import HandlerFailed
from sprawl.limits import REASON_LENGTH_MAX
from sprawl.tasks.signature import InvalidArguments
from sprawl.util.text import TRACEBACK_SEPARATOR

_PATH_LENGTH_MAX: Final = 300


def _class_path(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def add_details(reason: str, error: BaseException) -> str:
    """Append the innermost frames, and a last line with the path of the exception's class."""
    last_line = f"\n{_class_path(type(error))}"[:_PATH_LENGTH_MAX]
    detailed = with_traceback(reason, error, REASON_LENGTH_MAX - len(last_line))
    return reason if detailed == reason else detailed + last_line


def parse_error(reason: str) -> TaskError:
    """Convert a reason. A failure without an exception of its own becomes ``HandlerFailed``."""
    summary, separator, details = reason.rpartition(TRACEBACK_SEPARATOR)
    name = reason.partition(":")[0]
    # This reason quotes the payload, which must not choose the class that Django imports.
    if name == InvalidArguments.__name__:
        return TaskError(exception_class_path=_class_path(InvalidArguments), traceback=reason)
    if not separator:
        kind = getattr(builtins, name, None)
        is_builtin = isinstance(kind, type) and issubclass(kind, BaseException)
        path = f"builtins.{name}" if is_builtin else _class_path(HandlerFailed)
        return TaskError(exception_class_path=path, traceback=reason)
    frames, _, path = details.rpartition("\n")
    traceback = f"Traceback (most recent call last):\n{textwrap.indent(frames, '  ')}\n{summary}\n"
    return TaskError(exception_class_path=path, traceback=traceback)
