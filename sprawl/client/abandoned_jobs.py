"""Release a job whose handler is still blocked after its worker has stopped.

The worker has returned the job with a delay, so that two attempts never overlap. That delay is ended
as soon as the handler cannot run any more: when its thread ends, or when the process exits.
"""

import asyncio
import threading
import time
from contextlib import closing
from typing import Final

from sprawl.client._logging import get_logger
from sprawl.client.caller import Caller
from sprawl.client.exit_flush import UNFLUSHED, InlineExecutor
from sprawl.client.promotion import promote_message
from sprawl.client.retry import Retry
from sprawl.errors import SprawlError

_log: Final = get_logger("sprawl.client.worker")

# Kubernetes sends SIGKILL three seconds after the default drain timeout and its grace period.
_RETRY: Final = Retry(tries_max=1, timeout_s=2.0)


class AbandonedJob:
    """A job that is delayed for ``delay_s`` more, because its handler runs in ``thread``."""

    def __init__(
        self,
        caller: Caller,
        subscription: str,
        message_id: str,
        thread: threading.Thread,
        delay_s: float,
    ) -> None:
        self._caller = caller
        self._subscription = subscription
        self._message_id = message_id
        self._thread = thread
        # A later delay would be that of another attempt.
        self._until_s = time.monotonic() + delay_s
        self._lock = threading.Lock()

    def watch(self) -> None:
        """Release the job once its handler has ended or the process exits."""
        UNFLUSHED.add(self)
        threading.Thread(target=self._await_handler, name="sprawl release", daemon=True).start()

    def flush_at_exit(self, timeout_s: float) -> None:  # noqa: ARG002 - the request has a shorter one
        """Release the job, because the handler's thread ends with the process."""
        self._release()

    def _await_handler(self) -> None:
        self._thread.join(self._until_s - time.monotonic())
        self._release()
        UNFLUSHED.discard(self)

    def _release(self) -> None:
        with self._lock:
            if time.monotonic() >= self._until_s:
                return
            self._until_s = 0
            # The worker's loop has closed, and its client may have too.
            with closing(asyncio.new_event_loop()) as loop:
                loop.set_default_executor(InlineExecutor())
                loop.run_until_complete(self._promote(self._caller.clone(_RETRY)))

    async def _promote(self, caller: Caller) -> None:
        name, message_id = self._subscription, self._message_id
        try:
            await promote_message(caller, message_id, name, None)
        except SprawlError as error:
            _log.warning("Worker %s: cannot release message %s early: %s", name, message_id, error)
        else:
            _log.warning(
                "Worker %s: released message %s, whose handler has ended", name, message_id
            )
        finally:
            await caller.aclose()
