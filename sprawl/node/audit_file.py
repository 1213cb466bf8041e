"""Copy audit records to the file named by ``-auditFile``, on a thread of its own."""

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from logging.handlers import QueueHandler, QueueListener
from queue import Queue
from typing import Final

from sprawl.node.logs import JsonFormatter
from sprawl.security import audit
from sprawl.settings.kinds import invalid_setting
from sprawl.system.clock import Clock

_QUEUED_RECORDS_MAX: Final = 10_000

_log: Final = logging.getLogger("sprawl.node")


@contextmanager
def open_audit_file(path: str, clock: Clock) -> Iterator[None]:
    """Append audit records to ``path`` within the context. Raises SettingsError if it cannot."""
    try:
        _append(path, "")
    except OSError as error:
        raise invalid_setting("-auditFile", f"cannot write {path}: {error.strerror}") from None
    queue = Queue[logging.LogRecord]()

    def has_capacity(_: logging.LogRecord) -> bool:
        if is_full := queue.qsize() >= _QUEUED_RECORDS_MAX:
            _log.error("writes to %s are stalled; the next record is only in this log", path)
        return not is_full

    handler, writer = QueueHandler(queue), QueueListener(queue, _Appender(path))
    handler.setFormatter(JsonFormatter(clock))
    handler.addFilter(has_capacity)
    writer.start()
    logging.getLogger(audit.LOGGER).addHandler(handler)
    try:
        yield
    finally:
        logging.getLogger(audit.LOGGER).removeHandler(handler)
        writer.stop()


class _Appender(logging.Handler):
    def __init__(self, path: str) -> None:
        super().__init__()
        self._path = path

    def emit(self, record: logging.LogRecord) -> None:
        try:
            _append(self._path, f"{record.getMessage()}\n")
        except OSError as error:
            _log.error("cannot write an audit record to %s: %s", self._path, error.strerror)


def _append(path: str, text: str) -> None:
    """Open the file for each record, so that it can be rotated without a signal."""
    with open(path, "ab", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        file.write(text.encode())
