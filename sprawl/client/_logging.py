"""Loggers that the client's event loop can use under gevent.

A handler's lock is then a gevent lock. A greenlet that waits for it may never wake up if another
operating system thread releases it, so the loop's records are handled in the application's thread.
"""

import logging

from sprawl.client._threads import is_gevent_patched, running_loop


def get_logger(name: str) -> logging.Logger:
    """Return the named logger."""
    logger = logging.getLogger(name)
    logger.addFilter(_defer_to_greenlet)
    return logger


def _defer_to_greenlet(record: logging.LogRecord) -> bool:
    """Return False if a greenlet will handle the record instead of the calling thread."""
    if not is_gevent_patched():
        return True
    from sprawl.client._gevent import GeventLoop

    if not isinstance(loop := running_loop(), GeventLoop):
        return True
    # ``getLogger`` takes a gevent lock too.
    loop.spawn(lambda: logging.getLogger(record.name).handle(record))
    return False
