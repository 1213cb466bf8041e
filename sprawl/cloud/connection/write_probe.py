"""Find out whether this node may write to a bucket that it can read."""

from collections.abc import Callable
from typing import Final

from sprawl.cloud.store.layout import CONDITIONAL_PUT_KEY
from sprawl.cloud.store.prefix import Prefix
from sprawl.errors import StorageFull, StoreRefused, StoreUnreachable

# No object has this key, so deleting it tests the permission and removes nothing.
_ABSENT_KEY: Final = CONDITIONAL_PUT_KEY + "-absent"


class WriteProbe:
    """Tests a put and a delete. ``may_write`` returns False for a foreign or fenced prefix."""

    def __init__(self, prefix: Prefix, may_write: Callable[[], bool]) -> None:
        self._prefix: Final = prefix
        self._may_write: Final = may_write
        self._checked_failures_count = 0
        self.error = ""
        """Why the last probe failed, or ""."""

    async def run_after_failure(self) -> None:
        """Probe if a write has failed since the last successful probe."""
        if self.error or self._prefix.remote.failed_writes_count != self._checked_failures_count:
            await self.run()

    async def run(self) -> str:
        """Probe now, and return ``error``."""
        if not self._may_write():
            self.error = ""
            return ""
        failures_count = self._prefix.remote.failed_writes_count
        try:
            await self._prefix.put(CONDITIONAL_PUT_KEY, b"")
            await self._prefix.delete(_ABSENT_KEY)
        except (StoreRefused, StoreUnreachable, StorageFull) as error:
            self.error = f"the node cannot write to the bucket: {error.detail}"
        else:
            self.error, self._checked_failures_count = "", failures_count
        return self.error
