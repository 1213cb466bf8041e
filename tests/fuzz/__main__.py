"""``python -m tests.fuzz``: fuzz the peer protocol decoders for FUZZ_S seconds (60) in total.

On failure, saves the input in ``native/fuzz/artifacts/<target>`` and exits with 1. Set FUZZ_SEED to
the printed seed to repeat a run.
"""

import json
import os
import secrets
import sys
import time
import traceback
import tracemalloc
from pathlib import Path
from random import Random
from typing import Final

from tests.fuzz.good import SEEDS
from tests.fuzz.mutations import changed, give
from tests.fuzz.targets import TARGETS

_FOUND: Final = Path(__file__).parents[2] / "native/fuzz/artifacts"


def fuzz(name: str, seconds: float, rng: Random) -> tuple[int, int]:
    """Fuzz one target and return the numbers of inputs tried and accepted."""
    good = [file.read_bytes() for file in sorted((SEEDS / name).iterdir())]
    given = taken = 0
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        data = changed(rng.choice(good), good, rng)
        try:
            taken += give(TARGETS[name], data)
        except BaseException:
            folder = _FOUND / name
            folder.mkdir(parents=True, exist_ok=True)
            place = folder / f"{len(list(folder.iterdir()))}"
            place.write_bytes(data)
            sys.stderr.write(f"{name}: see {place}\n")
            raise
        given += 1
    return given, taken


def main() -> int:
    seconds = float(os.environ.get("FUZZ_S", "60")) / len(TARGETS)
    seed = int(os.environ.get("FUZZ_SEED") or secrets.randbits(32))
    sys.stderr.write(f"seed {seed}\n")
    tracemalloc.start()
    rows = []
    for name in TARGETS:
        row = {"target": f"peer_{name}", "found": False}
        try:
            row["executions"], row["taken"] = fuzz(name, seconds, Random(f"{name}{seed}"))
        except Exception:  # noqa: BLE001 # report it and continue with the next target
            traceback.print_exc()
            row["found"] = True
        rows.append(row)
        sys.stdout.write(f"{json.dumps(row)}\n")
    return int(any(row["found"] for row in rows))


if __name__ == "__main__":
    sys.exit(main())
