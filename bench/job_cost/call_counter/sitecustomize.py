"""Count the Python calls of a process that has this folder on its path.

``SIGRTMIN`` starts the count. The next one ends it, and writes the count of each function to
``python-calls.json`` in the working directory. Resuming a coroutine or a generator counts as a
call, as in cProfile. Outside a count, the process runs at full speed.
"""

import json
import signal
import sys
from collections import defaultdict
from pathlib import Path
from types import CodeType

_TOOL = sys.monitoring.PROFILER_ID
_EVENTS = sys.monitoring.events
_counts: defaultdict[CodeType, int] = defaultdict(int)


def _count(code: CodeType, _offset: int) -> None:
    _counts[code] += 1


def _toggle(*_signal: object) -> None:
    if sys.monitoring.get_tool(_TOOL) is None:
        _counts.clear()
        sys.monitoring.use_tool_id(_TOOL, "call counter")
        sys.monitoring.register_callback(_TOOL, _EVENTS.PY_START, _count)
        sys.monitoring.register_callback(_TOOL, _EVENTS.PY_RESUME, _count)
        sys.monitoring.set_events(_TOOL, _EVENTS.PY_START | _EVENTS.PY_RESUME)
        return
    sys.monitoring.free_tool_id(_TOOL)
    by_name: defaultdict[str, int] = defaultdict(int)
    for code, count in list(_counts.items()):
        by_name[f"{'/'.join(Path(code.co_filename).parts[-2:])}:{code.co_qualname}"] += count
    staged = Path("python-calls.tmp")
    staged.write_text(json.dumps(by_name))
    staged.replace("python-calls.json")


signal.signal(signal.SIGRTMIN, _toggle)
