"""Tracks the Raft commands that the replication state machine has in flight."""

from sprawl.cluster.control.commands import Command
from sprawl.cluster.replication.effects import Effects


class Proposals:
    """Counts unfinished proposals, so that components do not repeat a command on every tick."""

    def __init__(self, effects: Effects) -> None:
        self._effects = effects
        self._pending_count = 0

    @property
    def is_pending(self) -> bool:
        return self._pending_count > 0

    def submit(self, command: Command) -> None:
        """Propose a command. Its effect, if any, appears in a later slot table."""
        self._pending_count += 1
        self._effects.propose(command)

    def submit_if_idle(self, command: Command) -> None:
        """Propose a command, or drop it if another proposal is in flight."""
        if not self.is_pending:
            self.submit(command)

    def finished(self) -> None:
        """Record that a proposal was applied, was rejected or timed out."""
        self._pending_count -= 1
