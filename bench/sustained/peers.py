"""Publish samples for Redis, JetStream and the servers that store nothing."""

import base64
import socket
from typing import Any, BinaryIO

from bench.peers.measure import LOAD, Invalid, Sample, running
from bench.peers.process import Launch, accepts
from bench.peers.systems import SYSTEMS, System, jetstream_request
from bench.replicas import jetstream_cluster
from bench.sustained.checks import check_count, check_payloads, check_retention
from bench.sustained.meter import Load, Run, measure

# JetStream is read back one request at a time, so only this many messages are checked.
JETSTREAM_READS = 1000

RUST_CEILING = System(
    "rust-ceiling",
    "cargo",
    lambda: str(LOAD),
    lambda binary, _, port: Launch(
        [binary, "ceiling", "--addr", f"127.0.0.1:{port}"], lambda: accepts(port)
    ),
)


def unstored(run: Run, *, system: System, load: Load) -> Sample:
    """Publish to a server that discards the messages."""
    with running(system) as (server, address):
        return measure(run, [server], [address], load)


def _read_resp(stream: BinaryIO) -> Any:
    line = stream.readline()
    kind, rest = line[:1], line[1:-2]
    if kind == b"*":
        return [_read_resp(stream) for _ in range(int(rest))]
    if kind == b"$":
        return stream.read(int(rest) + 2)[:-2] if int(rest) >= 0 else None
    if kind == b":":
        return int(rest)
    raise Invalid(f"unexpected response from Redis: {line!r}")


def _redis_command(address: str, command: str) -> Any:
    host, _, port = address.partition(":")
    with socket.create_connection((host, int(port)), 60) as connection:
        connection.sendall(f"{command}\r\n".encode())
        with connection.makefile("rb") as stream:
            return _read_resp(stream)


def redis(run: Run, *, load: Load) -> Sample:
    """Append to a capped stream with ``appendfsync always``. AOF rewrites reclaim the space."""
    with running(SYSTEMS["redis-always"]) as (server, address):
        sample = measure(run, [server], [address], load)
        fields = _redis_command(address, "XINFO STREAM t")
        entries = _redis_command(address, "XRANGE t - +")
        persistence = _redis_command(address, "INFO persistence").split()
    info = dict(zip(fields[::2], fields[1::2], strict=True))
    check_count(info[b"entries-added"], sample["total"])
    sample |= check_retention(
        run, sample["total"] - info[b"length"], b"aof_rewrites:0" not in persistence
    )
    payloads = [value for _, (_, value) in entries]
    return sample | {"verified": check_payloads(payloads, load.size, sample["sent"])}


def jetstream(run: Run, *, load: Load, retention_bytes: int) -> Sample:
    """Publish to the leader of a three-replica file stream with ``sync_interval: always``."""
    options = ", sync_interval: always"
    with jetstream_cluster(run.directory, options, retention_bytes) as (port, servers):
        sample = measure(run, servers, [f"127.0.0.1:{port}"], load)
        state = jetstream_request(port, "STREAM.INFO.j", {})["state"]
        first_blocks = list(run.directory.glob("*/js/**/streams/j/msgs/1.blk"))
        sequences = range(state["first_seq"], state["last_seq"] + 1)
        messages = [
            jetstream_request(port, "STREAM.MSG.GET.j", {"seq": sequence})["message"]
            for sequence in sequences[:: max(1, len(sequences) // JETSTREAM_READS)]
        ]
    check_count(state["last_seq"], sample["total"])
    sample |= check_retention(run, state["first_seq"] - 1, not first_blocks)
    payloads = [base64.b64decode(message["data"]) for message in messages]
    return sample | {"verified": check_payloads(payloads, load.size, sample["sent"])}
