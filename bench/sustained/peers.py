"""Publish samples for Redis, JetStream, nchan and the servers that store nothing."""

import base64
import re
import socket
from contextlib import closing
from dataclasses import replace
from functools import partial
from http.client import HTTPConnection
from typing import Any, BinaryIO

from bench.peers.measure import LOAD, Invalid, Sample, running
from bench.peers.process import Launch, accepts
from bench.peers.systems import SYSTEMS, System, jetstream_request, nchan_stored
from bench.replicas import jetstream_cluster
from bench.sustained.checks import check_count, check_payloads, check_retention
from bench.sustained.meter import Load, Run, measure

# JetStream and nchan are read back one request at a time, so only this many messages are checked.
SINGLE_READS = 1000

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
    with jetstream_cluster(run.directory, options, retention_bytes) as ((port, *_), servers):
        sample = measure(run, servers, [f"127.0.0.1:{port}"], load)
        state = jetstream_request(port, "STREAM.INFO.j", {})["state"]
        first_blocks = list(run.directory.glob("*/js/**/streams/j/msgs/1.blk"))
        sequences = range(state["first_seq"], state["last_seq"] + 1)
        messages = [
            jetstream_request(port, "STREAM.MSG.GET.j", {"seq": sequence})["message"]
            for sequence in sequences[:: max(1, len(sequences) // SINGLE_READS)]
        ]
    check_count(state["last_seq"], sample["total"])
    sample |= check_retention(run, state["first_seq"] - 1, not first_blocks)
    payloads = [base64.b64decode(message["data"]) for message in messages]
    return sample | {"verified": check_payloads(payloads, load.size, sample["sent"])}


def nchan_retaining(count: int) -> System:
    """Return nchan with a buffer of ``count`` messages per channel."""
    return replace(SYSTEMS["nchan"], launch=partial(nchan_stored, retained=count))


def _read_nchan_channel(connection: HTTPConnection, channel: str) -> list[bytes]:
    """Return the oldest messages of a channel."""
    payloads: list[bytes] = []
    position: dict[str, str] = {}
    while len(payloads) < SINGLE_READS:
        connection.request("GET", f"/stored/{channel}", headers=position)
        response = connection.getresponse()
        body = response.read()
        if response.status != 200:
            break
        payloads.append(body)
        position = {
            "If-Modified-Since": response.headers["Last-Modified"],
            "If-None-Match": response.headers["Etag"],
        }
    return payloads


def nchan(run: Run, *, load: Load, retention_bytes: int) -> Sample:
    """Publish to one channel, whose buffer is in memory."""
    load = replace(load, arguments=f"{load.arguments} --path /pub/t")
    with running(nchan_retaining(retention_bytes // load.size)) as (server, address):
        sample = measure(run, [server], [address], load)
        with closing(HTTPConnection(address, timeout=60)) as connection:
            connection.request("GET", "/status")
            status = connection.getresponse().read()
            payloads = _read_nchan_channel(connection, "t")
    if (published := re.search(rb"total published messages: (\d+)", status)) is None:
        raise Invalid(f"unexpected status from nchan: {status[:300]!r}")
    check_count(int(published[1]), sample["total"])
    return sample | {"verified": check_payloads(payloads, load.size, sample["sent"])}
