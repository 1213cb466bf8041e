"""``python -m bench.disk [name …]``: benchmark the disk tier.

``read-*`` restart the node before reading, so that the memory tier is empty. ``find-offset`` looks
up random offsets in 1,000 windows. ``restart-*`` time recovery after SIGKILL. ``written-*`` measure
write amplification on a dedicated loop device and need root. ``ceiling-halts`` is described in
``bench/ceiling/halts.py``.

The server runs on core 0 and the client on core 1. Results go to
``perf/results/<date>-<name>.json``, where ``perf/compare.py`` checks them against the budgets.
"""

import http.client
import json
import os
import random
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from bench.ceiling.halts import halts
from bench.nodes import MIB, node
from bench.peers.measure import load_command, run_load
from bench.runner import Benchmark, run_benchmarks

PAYLOAD = b"m" * 128


def publish(port: int, *words: str) -> None:
    """Run the load generator and wait for every response."""
    report = run_load(load_command(["http-post", *words], f"127.0.0.1:{port}", None))
    assert not report["errors"], report


def batches(port: int, messages: int, topic: str = "t") -> None:
    """Publish 128-byte messages in binary batches of 100."""
    path = f"/v1/topics/{topic}/messages"
    words = ["--connections", "4", "--form", "binary", "--batch", "100", "--pipeline", "4"]
    publish(port, *words, "--path", path, "--messages", str(messages))


# A read is considered complete after this many seconds without data.
QUIET_S = 10.0


def read_all(port: int, topic: str, wanted: int) -> float:
    """Return the seconds needed to read a topic's first ``wanted`` messages as binary batches."""
    began = time.perf_counter()
    count = read_count(port, topic, wanted)
    assert count >= wanted, f"ended after {count} of {wanted} messages"
    return time.perf_counter() - began


def read_count(port: int, topic: str, wanted: int) -> int:
    """Count a topic's messages from the start, stopping at ``wanted`` or at the end."""
    connection = socket.create_connection(("127.0.0.1", port), timeout=QUIET_S)
    request = f"GET /v1/topics/{topic}/messages?follow=true HTTP/1.0\r\nHost: b\r\nAccept: application/x-sprawl-batch\r\n\r\n"
    connection.sendall(request.encode())
    held = bytearray()
    while b"\r\n\r\n" not in held:
        held += connection.recv(1 << 16)
    del held[: held.index(b"\r\n\r\n") + 4]
    count = 0
    while True:
        at = 0
        while len(held) - at >= 61:
            (length,) = struct.unpack_from(">i", held, at + 8)
            if len(held) - at < 12 + length:
                break
            count += struct.unpack_from(">i", held, at + 57)[0]
            at += 12 + length
        del held[:at]
        if count >= wanted:
            break
        try:
            piece = connection.recv(1 << 20)
        except TimeoutError:
            break
        if not piece:
            break
        held += piece
    connection.close()
    return count


def read_sequential(folder: Path) -> dict[str, float]:
    """Measure the read rate of a topic that is only on disk."""
    messages = 2_000_000
    with node(folder) as (_, port):
        batches(port, messages)
    with node(folder) as (_, port):
        took = read_all(port, "t", messages)
    return {"value": messages / took, "messages": messages}


def read_interleaved(folder: Path) -> dict[str, float]:
    """Measure the read rate of topics interleaved with 100,000 others."""
    rounds, ours, each = 20, 5, 4
    with node(folder) as (_, port):
        interleave(port, topics=100_000, rounds=rounds, ours=ours, each=each)
    wanted = rounds * each * 100
    with node(folder) as (_, port):
        took = sum(read_all(port, f"ours-{number}", wanted) for number in range(ours))
    return {"value": ours * wanted / took, "messages": ours * wanted}


def interleave(port: int, *, topics: int, rounds: int, ours: int, each: int) -> None:
    """Publish once per topic per round, plus ``each`` per measured topic every 1% of a round."""
    connection = socket.create_connection(("127.0.0.1", port))
    reader = connection.makefile("rb")

    def post(name: str) -> bytes:
        head = f"POST /v1/topics/{name}/messages?durability=memory HTTP/1.1\r\nHost: b\r\nContent-Length: {len(PAYLOAD)}\r\n\r\n"
        return head.encode() + PAYLOAD

    def read_responses(count: int) -> None:
        for _ in range(count):
            status = reader.readline()
            assert b" 201 " in status, status
            length = 0
            while (line := reader.readline()) != b"\r\n":
                if line.lower().startswith(b"content-length:"):
                    length = int(line.split(b":")[1])
            reader.read(length)

    for _ in range(rounds):
        for begin in range(0, topics, topics // 100):
            names = [f"t{number}" for number in range(begin, begin + topics // 100)]
            for number in range(ours):
                step = len(names) // each
                for place in range(each):
                    names.insert(place * step, f"ours-{number}")
            for at in range(0, len(names), 64):
                piece = names[at : at + 64]
                connection.sendall(b"".join(map(post, piece)))
                read_responses(len(piece))
    connection.close()


def find_offset(folder: Path) -> dict[str, float]:
    """Measure the p99 in ms of a random offset lookup in 1,000 windows."""
    from sprawl.log.index.windows import Windows
    from sprawl.log.recovery.scan import scan_log
    from sprawl.log.store.boot_records import BootHistory
    from sprawl.log.store.log_store import LogStore
    from sprawl.system.clock import SystemClock

    windows_count, each = 1_000, 100
    messages = windows_count * each
    lines = b"".join(b'{"payload":"%s"}\n' % PAYLOAD for _ in range(each))
    with node(folder) as (_, port):
        connection = http.client.HTTPConnection("127.0.0.1", port)
        for _ in range(windows_count):
            kind = {"Content-Type": "application/x-ndjson"}
            connection.request("POST", "/v1/topics/t/messages", lines, kind)
            assert connection.getresponse().read()
            # Eviction from memory seals the window, so each batch gets its own.
            body = json.dumps({"topic": "t", "tier": "disk"})
            connection.request("POST", "/store/tiers", body)
            assert b"success" in connection.getresponse().read()
        connection.request("GET", "/v1/topics/t")
        topic_id = json.loads(connection.getresponse().read())["topic_id"]
    (directory,) = [path.parent for path in folder.rglob("node.json")]
    number = int.from_bytes(_base32(topic_id))
    clock = SystemClock()
    with LogStore(directory, disk_bytes_max=0, is_new=False, clock=clock) as store:
        found = scan_log(store, BootHistory(number=2, last_log_boot=1, was_clean=True))
        windows = Windows(store.index)
        for window in found.windows:
            windows.append(window)
        took = []
        chance = random.Random(1)
        for _ in range(2_000):
            offset = chance.randrange(messages)
            began = time.perf_counter()
            batch = next(windows.batches(number, 0, offset))
            took.append((time.perf_counter() - began) * 1e3)
            assert batch.base <= offset < batch.end
    took.sort()
    return {
        "value": took[int(len(took) * 0.99)],
        "p50_ms": median(took),
        "windows": len(found.windows),
    }


def _base32(text: str) -> bytes:
    import base64

    return base64.b32decode(text.upper() + "=" * (-len(text) % 8))[:8]


def restart(folder: Path, fill: Callable[[int], None]) -> dict[str, float]:
    """Measure the milliseconds from process start to ready after SIGKILL."""
    with node(folder, 128 * MIB) as (server, port):
        fill(port)
        server.process.kill()
        server.process.wait()
    size = sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())
    with node(folder, 128 * MIB) as (server, _):
        return {"value": server.ready_s * 1e3, "file_bytes": size}


def restart_1g(folder: Path) -> dict[str, float]:
    return restart(folder, lambda port: batches(port, 8_000_000))


def restart_topics(folder: Path) -> dict[str, float]:
    def fill(port: int) -> None:
        path = "/v1/topics/t{n}/messages?durability=memory"
        publish(
            port, "--connections", "4", "--pipeline", "64", "--path", path, "--messages", "1000000"
        )

    return restart(folder, fill)


@contextmanager
def loop_volume(folder: Path) -> Iterator[tuple[Path, str]]:
    """Mount ext4 on a new loop device and yield the mount point and device name."""
    image, mount = folder / "image", folder / "volume"
    mount.mkdir()
    with image.open("wb") as file:
        file.truncate(6 << 30)
    subprocess.run(["mkfs.ext4", "-q", "-F", str(image)], check=True)
    device = subprocess.check_output(["losetup", "--find", "--show", str(image)], text=True).strip()
    try:
        subprocess.run(["mount", device, str(mount)], check=True)
        try:
            yield mount, device.rsplit("/", 1)[1]
        finally:
            subprocess.run(["umount", str(mount)], check=True)
    finally:
        subprocess.run(["losetup", "--detach", device], check=True)


MANY = ("--connections", "256")
NDJSON = ("--connections", "16", "--form", "ndjson", "--batch", "100")


def written(folder: Path, path: str, *words: str, messages: int = 400_000) -> dict[str, float]:
    """Measure device bytes written per payload byte, with 1 KiB messages."""
    with loop_volume(folder) as (mount, device):
        stat = Path(f"/sys/block/{device}/stat")
        with node(mount, 128 * MIB) as (_, port):
            before = int(stat.read_text().split()[6]) * 512
            publish(port, *words, "--size", "1024", "--path", path, "--messages", str(messages))
        os.sync()
        after = int(stat.read_text().split()[6]) * 512
    return {"value": (after - before) / (messages * 1024), "device_bytes": after - before}


FIGURES: dict[str, Benchmark] = {
    "read-sequential": (
        "binary read of one topic from disk",
        "messages/s",
        read_sequential,
    ),
    "read-interleaved": ("reads of topics among 100,000 on disk", "messages/s", read_interleaved),
    "find-offset": ("finding an offset among windows, p99", "ms", find_offset),
    "restart-1g": ("ready after kill -9 with 1 GiB on disk", "ms", restart_1g),
    "restart-topics": ("ready after kill -9 with 1 M topics", "ms", restart_topics),
    "ceiling-halts": (
        "p99 of a bare synced append under CPU load, relative to its idle p50",
        "× p50",
        halts,
    ),
    "written-one": (
        "device bytes per message byte, one topic",
        "× message bytes",
        lambda folder: written(folder, "/v1/topics/t/messages", *MANY),
    ),
    "written-topics": (
        "device bytes per message byte, a topic per message",
        "× message bytes",
        lambda folder: written(folder, "/v1/topics/t{n}/messages", *MANY),
    ),
    "written-one-ndjson": (
        "device bytes per message byte, one topic, NDJSON batches of 100",
        "× message bytes",
        lambda folder: written(folder, "/v1/topics/t/messages", *NDJSON),
    ),
    "written-topics-ndjson": (
        "device bytes per message byte, a topic per batch, NDJSON batches of 100",
        "× message bytes",
        lambda folder: written(folder, "/v1/topics/t{n}/messages", *NDJSON),
    ),
    "written-lone": (
        "device bytes per message byte, one connection: a commit per message",
        "× message bytes",
        lambda folder: written(
            folder, "/v1/topics/t/messages", "--connections", "1", messages=10_000
        ),
    ),
}


if __name__ == "__main__":
    sys.exit(run_benchmarks("bench.disk", __doc__ or "", FIGURES))
