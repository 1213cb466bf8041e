"""Log the warnings that a node returns for ignored input and for risky settings.

They are logged instead of issued with ``warnings.warn``, because under ``-W error`` that would turn
a request that succeeded into an exception.
"""

from typing import Final

from sprawl.client._logging import get_logger

_REMEMBERED_MAX: Final = 256

_log: Final = get_logger(__name__)


class NodeWarnings:
    """Logs each distinct warning once, so that a request in a loop does not flood the log."""

    def __init__(self) -> None:
        self._logged: set[str] = set()

    def report(self, header: str) -> None:
        """Log the new warnings in the value of a ``Sprawl-Warning`` header."""
        for warning in map(str.strip, header.split(",")):
            if warning not in self._logged:
                if len(self._logged) >= _REMEMBERED_MAX:
                    self._logged.clear()
                self._logged.add(warning)
                _log.warning("Sprawl warning: %s", warning)
