"""Recovery of node time from the state record and the windows."""

from pathlib import Path

import pytest

from sprawl.errors import LogDamaged
from sprawl.log.checkpoint.node_time import TIME_STATE, load_time, time_state
from sprawl.log.index.windows import Window
from sprawl.log.store.log_store import LogStore
from sprawl.system.clock import SystemClock


def window(newest_ns: int) -> Window:
    return Window(0, 1, 1, 1, 1, newest_ns)


def test_latest_time_comes_from_the_record_or_a_window(tmp_path: Path) -> None:
    with LogStore(tmp_path, disk_bytes_max=0, is_new=True, clock=SystemClock()) as store:
        assert load_time(store.state, ()) == (0, [])
        assert load_time(store.state, [window(7), window(5)]) == (7, [])
        store.state.put(time_state(9, [(1, 3), (5, 6)]))
        assert load_time(store.state, [window(7)]) == (9, [(1, 3), (5, 6)])
        assert load_time(store.state, [window(11)]) == (11, [(1, 3), (5, 6)])
        # This was saved just before node time jumped to 20.
        store.state.put(time_state(12, [(11, 20)]))
        assert load_time(store.state, [window(11)]) == (20, [(11, 20)])


@pytest.mark.parametrize("change", [lambda v: v[:-1], lambda v: b"\2" + v[1:], lambda v: v[:15]])
def test_malformed_time_record_is_rejected(tmp_path: Path, change: object) -> None:
    assert callable(change)
    with LogStore(tmp_path, disk_bytes_max=0, is_new=True, clock=SystemClock()) as store:
        store.state.put({TIME_STATE: change(time_state(9, [(1, 3)])[TIME_STATE])})
        with pytest.raises(LogDamaged, match="version 1"):
            load_time(store.state, ())
