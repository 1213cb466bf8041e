"""Every record kind has its table, and every table has a case in the simulation."""

import pytest

from sprawl.delivery.slot_state import SlotState
from sprawl.delivery.state.records import Records
from sprawl.log.checkpoint.kinds import KINDS
from tests.simulation.slot_state_scenarios import CASES
from tests.support.storage.local import new_engine

# The engine, the storage tiers or the migration read these.
KINDS_WITHOUT_TABLE = (
    *("START_OFFSET", "DELAY_HOLD", "SETTLED_RANGES", "TIME_INDEX", "RELEASED_KEY"),
    "REPLACED_RANGES",
    *("HIDDEN_ROWS", "LOST_BATCH", "COPIED_MARKER"),
)


@pytest.fixture
def tables():
    engine = new_engine(0)
    return SlotState(engine, Records(engine, has_disk=False, now_ns=int), now_ns=int).tables


def test_each_kind_of_a_slot_belongs_to_exactly_one_table(tables):
    registered = [kind for table in tables for kind in table.kinds]
    declared = [name for name, kind in KINDS.items() if kind.scope not in ("Cluster", "Local")]
    assert sorted([*registered, *KINDS_WITHOUT_TABLE]) == sorted(declared)


def test_each_table_has_a_case_for_restarts_failovers_and_restores(tables):
    assert set(map(type, tables)) == CASES.keys()
