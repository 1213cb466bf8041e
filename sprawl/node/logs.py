"""Structured text or JSON logging to stderr. Pass fields with ``extra``.

Control characters and bidirectional marks are escaped, and tokens are masked. Long values and lines
are visibly truncated.
Each event is limited to ``LOG_LINES_PER_EVENT_S_MAX`` lines per second, except for audit records. A
failure to write never stops the node.
"""

import logging
import os
import re
import sys
import traceback
from collections.abc import Callable, Mapping
from functools import lru_cache
from itertools import islice
from typing import Any, Final, TextIO
from unicodedata import category

from sprawl.limits import (
    LOG_EVENTS_MAX,
    LOG_LINE_CHARS_MAX,
    LOG_LINES_PER_EVENT_S_MAX,
    LOG_VALUE_CHARS_MAX,
)
from sprawl.security import audit
from sprawl.security.redaction import redact
from sprawl.system.clock import SECOND_NS, Clock, rfc3339

ROOT: Final = "sprawl"
LEVELS: Final[Mapping[str, int]] = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warning": logging.WARNING,
    "error": logging.ERROR,
}
_STANDARD_RECORD_ATTRIBUTES: Final = frozenset(
    vars(logging.makeLogRecord({})).keys() | {"message", "asctime", "taskName", "suppressed_count"}
)
# A record gets these before its extra fields.
_CONSTRUCTOR_ATTRIBUTES_COUNT: Final = len(vars(logging.makeLogRecord({})))
# Cc control, Cf format (bidirectional marks, zero width), Cs surrogates, Zl and Zp line ends.
_UNSAFE_UNICODE_CATEGORIES: Final = frozenset({"Cc", "Cf", "Cs", "Co", "Cn", "Zl", "Zp"})
_FRAMES_MAX: Final = 6
# Printable ASCII that needs no quotes and is shorter than any credential.
_is_plain: Final = re.compile(r"[!#-<>-~]{1,19}").fullmatch
_COLOURS: Final[Mapping[int, str]] = {logging.WARNING: "\x1b[33m", logging.ERROR: "\x1b[31m"}


def escaped(text: str, chars_max: int = LOG_VALUE_CHARS_MAX) -> str:
    """Mask tokens, escape control characters and truncate the text to ``chars_max`` characters."""
    truncated = redact(text[:chars_max])
    safe = truncated if truncated.isprintable() else "".join(map(_escape, truncated))
    return safe if len(text) <= chars_max else f"{safe}…(+{len(text) - chars_max})"


class RateLimitFilter:
    """A logging filter that limits the lines per second of each event."""

    def __init__(self, clock: Clock, lines_max: int = LOG_LINES_PER_EVENT_S_MAX) -> None:
        self._clock = clock
        self._lines_max = lines_max
        self._events: dict[str, list[int]] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to emit the record, adding the previous second's suppressed count."""
        if record.name == audit.LOGGER:
            return True
        second = self._clock.monotonic_ns() // SECOND_NS
        state = self._event_state(f"{record.name}:{record.msg}", second)
        if state[0] != second:
            if state[1] > self._lines_max:
                record.suppressed_count = state[1] - self._lines_max
            state[:] = second, 0
        state[1] += 1
        return state[1] <= self._lines_max

    def _event_state(self, event: str, second: int) -> list[int]:
        if event not in self._events and len(self._events) >= LOG_EVENTS_MAX:
            event = ""
        return self._events.setdefault(event, [second, 0])


class TextFormatter(logging.Formatter):
    """Formats ``TIME LEVEL message key=value``, with short times and colour on a terminal."""

    def __init__(
        self, clock: Clock, *, is_terminal: bool = False, has_colour: bool = False
    ) -> None:
        super().__init__()
        self._clock = clock
        self._is_terminal = is_terminal
        self._has_colour = has_colour

    def format(self, record: logging.LogRecord) -> str:
        """Format the record as one line of text."""
        time = _format_current_time(self._clock)
        if self._is_terminal:
            time = time[11:19]
        pairs = [
            f"{name}={value if type(value) is str and _is_plain(value) else _value_text(value)}"
            for name, value in _extra_fields(record).items()
        ]
        line = " ".join([_format_message(record), *pairs])
        level = f"{record.levelname:<7}"
        if self._has_colour and record.levelno in _COLOURS:
            level = f"{_COLOURS[record.levelno]}{level}\x1b[0m"
        return f"{time} {level} {escaped(line, LOG_LINE_CHARS_MAX)}"


class JsonFormatter(logging.Formatter):
    """Formats ``time``, ``level``, ``logger``, ``message`` and the extra fields as JSON."""

    def __init__(self, clock: Clock) -> None:
        super().__init__()
        import orjson

        self._dumps: Callable[..., bytes] = orjson.dumps
        self._clock = clock

    def format(self, record: logging.LogRecord) -> str:
        """Format the record as one line of JSON."""
        fields: dict[str, object] = {
            "time": _format_current_time(self._clock),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": escaped(_format_message(record), LOG_LINE_CHARS_MAX),
        }
        for name, value in _extra_fields(record).items():
            fields.setdefault(name, value if isinstance(value, int | float) else _sanitize(value))
        return self._dumps(fields).decode()


class SafeStreamHandler(logging.StreamHandler[TextIO]):
    """A stream handler that tolerates a closed or full stream."""

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802 - logging's name
        """Report bugs in logging calls, but ignore stream errors."""
        if not isinstance(sys.exception(), OSError | ValueError):
            super().handleError(record)


def configure(*, log_format: str, level: str, clock: Clock, stream: TextIO | None = None) -> None:
    """Send all logging to ``stream`` (default: stderr), replacing any earlier configuration."""
    target = stream or sys.stderr
    is_terminal = target.isatty()
    formatter: logging.Formatter
    if log_format == "json":
        formatter = JsonFormatter(clock)
    else:
        has_colour = is_terminal and "NO_COLOR" not in os.environ
        formatter = TextFormatter(clock, is_terminal=is_terminal, has_colour=has_colour)
    handler = SafeStreamHandler(target)
    handler.setFormatter(formatter)
    handler.addFilter(RateLimitFilter(clock))
    # No format has the caller, the thread or the process, so records need not look them up.
    logging._srcfile = None  # noqa: SLF001 # documented in Python's logging HOWTO
    logging.logThreads = logging.logProcesses = logging.logMultiprocessing = False
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(max(LEVELS[level], logging.WARNING))
    logging.getLogger(ROOT).setLevel(LEVELS[level])
    logging.getLogger(audit.LOGGER).setLevel(logging.INFO)


def _format_current_time(clock: Clock) -> str:
    seconds, milliseconds = divmod(clock.now_ns() // 1_000_000, 1000)
    return f"{_format_second(seconds)}.{milliseconds:03d}Z"


@lru_cache(maxsize=1)
def _format_second(seconds: int) -> str:
    return rfc3339(seconds * SECOND_NS).removesuffix("Z")


def _format_message(record: logging.LogRecord) -> str:
    args: Any = record.args
    if isinstance(args, tuple):
        record.args = tuple(_sanitize(arg) if isinstance(arg, str) else arg for arg in args)
    return record.getMessage()


def _extra_fields(record: logging.LogRecord) -> dict[str, object]:
    fields = {
        name: value
        for name, value in islice(vars(record).items(), _CONSTRUCTOR_ATTRIBUTES_COUNT, None)
        if name not in _STANDARD_RECORD_ATTRIBUTES
    }
    if hasattr(record, "suppressed_count"):
        fields["suppressed_count"] = record.suppressed_count
    if record.exc_info and record.exc_info[1] is not None:
        fields |= _error_fields(record.exc_info[1])
    return fields


def _error_fields(error: BaseException) -> dict[str, object]:
    frames = traceback.extract_tb(error.__traceback__)[-_FRAMES_MAX:]
    at = " < ".join(
        f"{frame.filename.rpartition('/')[2]}:{frame.lineno}:{frame.name}"
        for frame in reversed(frames)
    )
    return {"error": f"{type(error).__name__}: {error}", "at": at}


def _value_text(value: object) -> str:
    if isinstance(value, str):
        text = escaped(value)
    elif isinstance(value, int | float):
        return str(value)
    else:
        text = _sanitize(value)
    if text and " " not in text and '"' not in text and "=" not in text:
        return text
    if "\\" in text:
        text = re.sub(r'(\\+)(?="|$)', r"\1\1", text)
    return '"' + text.replace('"', '\\"') + '"'


def _sanitize(value: object) -> str:
    return escaped(value if isinstance(value, str) else str(value))


def _escape(character: str) -> str:
    if category(character) not in _UNSAFE_UNICODE_CATEGORIES:
        return character
    code = ord(character)
    short = {9: "\\t", 10: "\\n", 13: "\\r"}.get(code)
    return short or (
        f"\\x{code:02x}" if code < 256 else f"\\u{code:04x}" if code < 65_536 else f"\\U{code:08x}"
    )
