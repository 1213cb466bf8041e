"""Read the committed cluster metadata from a data directory, without running Raft or writing."""

from contextlib import closing
from pathlib import Path

from sprawl.cluster.control.journal import JOURNAL_NAME, Journal
from sprawl.cluster.control.snapshot import load_snapshot
from sprawl.cluster.control.state_machine import Machine, State
from sprawl.cluster.control.wire import REGULAR
from sprawl.errors import StartError


def read_stored_state(folder: Path) -> State:
    """Return the state that the Raft files in ``folder`` hold. Raises StartError.

    It is empty without a journal, and may lack the latest commits.
    """
    machine = Machine()
    if not (folder / JOURNAL_NAME).exists():
        return machine.state
    applied_index = 0
    if (snapshot := load_snapshot(folder)) is not None:
        applied_index = snapshot.index
        try:
            machine.restore(snapshot.state)
        except ValueError as error:
            detail = f"{folder}: the Raft snapshot has an unsupported format: {error}"
            raise StartError(detail, code="directory_unreadable") from error
    with closing(Journal(folder, is_read_only=True)) as journal:
        commit_index = journal.getRaftCommitIndex()
        for command, index, _ in journal[:]:
            if applied_index < index <= commit_index and command.startswith(REGULAR):
                machine.apply(command.removeprefix(REGULAR))
    return machine.state
