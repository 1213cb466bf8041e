"""``python -m bench.predictor [name …]``: measure the load predictor's overhead.

 - ``predictor-train``: CPU time to train on 10,000 minutes (``whole``: on a full history).
 - ``predictor-forecast``: one forecast in the worker, excluding IPC.
 - ``predictor-memory``: worker memory after training and querying every model.
 - ``predictor-training-p99``: publish p99 during continuous training, relative to none.
 - ``predictor-first-p99``: publish p99 around the first forecast, relative to none.

The node has a full 22-day history and no disk tier. It shares core 0 with its worker, which is the
worst case. The generator on core 1 offers 5,000 publishes/s on 4 connections in an open loop.
"""

import json
import os
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from statistics import median

# Restrict BLAS to one core. This must precede the numpy import.
os.environ["OPENBLAS_NUM_THREADS"] = "1"

import numpy as np

from bench.peers.measure import check, load_command, run_load
from bench.peers.process import Server, memory_bytes
from bench.peers.systems import sprawl, sprawl_binary
from bench.runner import Benchmark, run_benchmarks
from sprawl.limits import PREDICTOR_MINUTES_COUNT
from sprawl.predictor.models import Floats
from sprawl.predictor.resources import RESOURCES
from sprawl.predictor.samples import MINUTE, Samples
from sprawl.predictor.storage import SAMPLES, write_atomically
from sprawl.predictor.training import train_model
from sprawl.predictor.work import PredictorWork
from sprawl.worker.work import Call
from tests.support.ports import free_port

MIB = 1 << 20
POINTS = 10_000
SEASONS = (60, 1_440, 10_080)
SEED = 3
FORECASTS = 1_000
RATE = 5_000
LOAD_S = 3.0
NAP_US = 20
PAIRS = 5
# Seconds until a new node has enough samples to forecast.
WARMUP_S = 5.0
# Delay from the start of the load to the first forecast request.
FIRST_REQUEST_S = 1.0


def load_of(count: int) -> Floats:
    """Generate per-minute load percentages: a daily cycle, an hourly job and noise."""
    rng, minutes = np.random.default_rng(SEED), np.arange(count)
    wave = 35 + 15 * np.sin(2 * np.pi * minutes / 1_440) + 10 * (minutes % 60 < 10)
    return np.asarray(wave + rng.normal(0, 2, count))


def train(_folder: Path) -> dict[str, float]:
    """Measure training CPU seconds. ``first`` includes library initialization."""
    found = []
    for count in (POINTS, PREDICTOR_MINUTES_COUNT):
        series, spent = load_of(count), []
        for _ in range(6):
            began = time.process_time()
            train_model("cpu", series, MINUTE, SEASONS, 0)
            spent.append(time.process_time() - began)
        found.append(spent)
    few, many = found
    return {"value": median(few[1:]), "first": few[0], "whole": median(many[1:])}


def forecast(folder: Path) -> dict[str, float]:
    """Measure the worker's forecast handler in milliseconds."""
    members = {"resource": "cpu", "folder": str(folder), "step_s": MINUTE, "now_ns": 0}
    series = load_of(PREDICTOR_MINUTES_COUNT).astype(np.float32)
    call = Call(members, series.tobytes(), lambda: 60.0)
    work, spent = PredictorWork(), []
    work.train(call)
    for _ in range(FORECASTS):
        began = time.perf_counter()
        work.forecast(call)
        spent.append((time.perf_counter() - began) * 1_000)
    spent.sort()
    return {"value": median(spent), "p99": spent[FORECASTS * 99 // 100]}


@cache
def history() -> bytes:
    """Encode a full sample history for every resource, ending now."""
    end_s = int(time.time()) // MINUTE * MINUTE
    samples, minutes = Samples(), load_of(PREDICTOR_MINUTES_COUNT)
    for minute, value in enumerate(minutes.tolist()):
        for second in range(0, MINUTE, 2):
            at_s = end_s - (len(minutes) - minute) * MINUTE + second
            samples.add(at_s, dict.fromkeys(RESOURCES, value))
    return samples.data()


@contextmanager
def node() -> Iterator[tuple[Server, int]]:
    """Start a node with a full history and yield it with its port."""
    binary = sprawl_binary()
    if binary is None:
        raise SystemExit("bench: no sprawl; make build first")
    with tempfile.TemporaryDirectory(prefix="bench-predictor-") as name:
        folder, port = Path(name), free_port()
        launch = sprawl(binary, folder, port)
        launch = replace(
            launch, env={**launch.env, "SPRAWL_STORAGE_DISK_PATH": str(folder / "data")}
        )
        # Start once to initialize the data directory.
        with Server(launch, folder, 0):
            pass
        (predict,) = (folder / "data").rglob("predict")
        write_atomically(predict / SAMPLES, history())
        with Server(launch, folder, 0) as server:
            time.sleep(WARMUP_S)
            yield server, port


def send_request(port: int, path: str, body: bytes | None = None) -> dict[str, object]:
    """Send a request and return the JSON response. HTTP errors propagate."""
    with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", body, timeout=60) as response:
        found: dict[str, object] = json.load(response)
    return found


def memory(_folder: Path) -> dict[str, float]:
    """Measure the worker's private memory in MiB. ``resident`` includes mapped libraries."""
    with node() as (server, port):
        send_request(port, "/ai/train", b"{}")
        for name in RESOURCES:
            prediction = send_request(port, f"/ai/predictions?resource={name}")
            assert int(str(prediction["points"])) >= POINTS, (
                f"trained on only {prediction['points']} points"
            )
        (worker,) = [
            pid
            for pid in server.tree()
            if b"sprawl.worker" in Path(f"/proc/{pid}/cmdline").read_bytes()
        ]
        own = memory_bytes(worker, "smaps_rollup", ("Pss_Anon:", "Pss_Shmem:"))
        resident = memory_bytes(worker, "status", ("VmRSS:",))
    return {"value": own / MIB, "resident": resident / MIB}


def p99_us(port: int) -> float:
    """Return the p99 latency of open-loop publishes."""
    words = ["http-post", "--path", "/v1/topics/t/messages", "--connections", "4"]
    # Sleep between messages: a hypervisor may pause a machine whose cores are all busy.
    words += ["--rate", str(RATE), "--nap", str(NAP_US)]
    report = run_load(load_command(words, f"127.0.0.1:{port}", LOAD_S))
    check(report)
    return report["p99_us"]


def while_training(port: int) -> tuple[float, int]:
    """Return publish p99 during continuous training, and the number of training rounds."""
    is_over, rounds = threading.Event(), []

    def train_on() -> None:
        while not is_over.is_set():
            rounds.append(send_request(port, "/ai/train", b"{}"))

    trainer = threading.Thread(target=train_on)
    trainer.start()
    try:
        found = p99_us(port)
    finally:
        is_over.set()
        trainer.join()
    return found, len(rounds)


def training_p99(_folder: Path) -> dict[str, float]:
    """Compare p99 with and without training, alternating on one node."""
    with node() as (_, port):
        send_request(port, "/ai/train", b"{}")
        p99_us(port)
        pairs = []
        for _ in range(PAIRS):
            without = p99_us(port)
            during, rounds = while_training(port)
            assert rounds, "nothing was trained"
            pairs.append((during / without, during, without))
    return _middle(pairs)


def first_p99(_folder: Path) -> dict[str, float]:
    """Compare p99 on fresh nodes with and without a first forecast request."""
    pairs = []
    for _ in range(PAIRS):
        found = []
        for requests_forecast in (False, True):
            with node() as (_, port):
                first = threading.Timer(
                    FIRST_REQUEST_S, partial(send_request, port, "/ai/predictions?resource=cpu")
                )
                if requests_forecast:
                    first.start()
                found.append(p99_us(port))
                if requests_forecast:
                    first.join()
        without, during = found
        pairs.append((during / without, during, without))
    return _middle(pairs)


def _middle(pairs: list[tuple[float, float, float]]) -> dict[str, float]:
    ratios, during, without = (sorted(column) for column in zip(*pairs, strict=True))
    return {
        "value": median(ratios),
        "least": ratios[0],
        "greatest": ratios[-1],
        "p99_us": median(during),
        "without_p99_us": median(without),
    }


FIGURES: dict[str, Benchmark] = {
    "predictor-train": ("CPU time to train on 10,000 minutes", "s", train),
    "predictor-forecast": ("one forecast in the worker process", "ms", forecast),
    "predictor-memory": ("memory of the worker process with all models", "MiB", memory),
    "predictor-training-p99": (
        "publish p99 while models are trained, relative to baseline",
        "× without",
        training_p99,
    ),
    "predictor-first-p99": (
        "publish p99 around the first forecast, relative to baseline",
        "× without",
        first_p99,
    ),
}

if __name__ == "__main__":
    sys.exit(run_benchmarks("bench.predictor", __doc__ or "", FIGURES))
