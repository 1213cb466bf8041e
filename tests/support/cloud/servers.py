"""S3-compatible servers that tests run as a process or a thread."""

import contextlib
import json
import secrets
import socket
import subprocess
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import psutil

from sprawl.cloud.store.location import StoreLocation, parse_location
from sprawl.cloud.store.objects import Deadline
from sprawl.cloud.store.worker import open_store
from sprawl.system.clock import SystemClock
from tests.support import needs
from tests.support.ports import free_port, free_ports

ROOT = Path(__file__).resolve().parents[3]
READY_S = 60


def new_bucket() -> str:
    """Return a unique bucket name."""
    return f"sprawl-{secrets.token_hex(6)}"


def place_at(endpoint: str, access_key: str, secret_key: str) -> StoreLocation:
    """Return the location of a new bucket at an endpoint."""
    return parse_location(
        endpoint,
        bucket=new_bucket(),
        region="us-east-1",
        access_key=access_key,
        secret_key=secret_key,
    )


def through(place: StoreLocation, endpoint: str) -> StoreLocation:
    """Return the same bucket behind another endpoint, such as a proxy."""
    host = endpoint.removeprefix("http://")
    return replace(place, url=endpoint, host=host)


@contextlib.contextmanager
def minio(folder: Path) -> Iterator[StoreLocation]:
    """MinIO, started and stopped by its script."""
    script = [str(ROOT / "scripts/minio.sh")]
    started = subprocess.run(
        [*script, "start", str(folder)], check=True, capture_output=True, text=True
    )
    said = dict(line.split("=", 1) for line in started.stdout.split())
    try:
        yield place_at(said["MINIO_ENDPOINT"], said["MINIO_ACCESS_KEY"], said["MINIO_SECRET_KEY"])
    finally:
        subprocess.run([*script, "stop", str(folder)], check=True)
        assert not psutil.pid_exists(int(said["MINIO_PID"]))


@contextlib.contextmanager
def s3s(folder: Path) -> Iterator[StoreLocation]:
    """Run s3s-fs, an independent S3 implementation backed by a directory."""
    program = needs.s3s_fs()
    assert program
    port = free_port()
    (folder / "data").mkdir(parents=True)
    command = [program, "--host", "127.0.0.1", "--port", str(port)]
    command += ["--access-key", "sprawl-test", "--secret-key", "sprawl-test-secret"]
    with _running([*command, str(folder / "data")], folder, port):
        yield place_at(f"http://127.0.0.1:{port}", "sprawl-test", "sprawl-test-secret")


@contextlib.contextmanager
def seaweedfs(folder: Path) -> Iterator[StoreLocation]:
    """Run SeaweedFS's master, volume server, filer and S3 gateway in one process."""
    program = needs.seaweedfs()
    assert program
    keys = {"accessKey": "sprawl-test", "secretKey": "sprawl-test-secret"}
    identity = {"name": "tests", "credentials": [keys], "actions": ["Admin"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    names = [
        f"{part}.port{kind}"
        for part in ("s3", "master", "volume", "filer")
        for kind in ("", ".grpc")
    ]
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    command = [program, "server", "-ip=127.0.0.1", "-dir=.", "-master.telemetry=false"]
    command += ["-master.peers=none", "-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"]
    command += [f"-{name}={port}" for name, port in ports.items()]
    # Each bucket takes volumes of its own.
    command += ["-volume.max=2000", "-master.volumeSizeLimitMB=64", "-volume.minFreeSpace=0"]
    command += ["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]
    place = place_at(f"http://127.0.0.1:{ports['s3.port']}", *keys.values())
    try:
        with _running(command, folder, ports["s3.port"]):
            # The master creates one volume at once, and those of further buckets 15 s later.
            for bucket in (new_bucket(), new_bucket()):
                with contextlib.closing(open_store(replace(place, bucket=bucket))) as store:
                    store.prepare(deadline := Deadline(SystemClock(), READY_S))
                    store.put("ready", b"ready", deadline)
            yield place
    finally:
        # No option moves these sockets.
        for port in ports.values():
            for path in Path("/tmp").glob(f"seaweedfs-*-grpc-{port}.sock"):
                path.unlink()


@contextlib.contextmanager
def _running(command: list[str], folder: Path, port: int) -> Iterator[None]:
    """Run a server in ``folder``, and wait until it listens on ``port``."""
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log)
    try:
        deadline = time.monotonic() + READY_S
        while True:
            try:
                socket.create_connection(("127.0.0.1", port), 1).close()
                break
            except ConnectionRefusedError:
                assert process.poll() is None, (folder / "log").read_text()
                assert time.monotonic() < deadline, f"{command[0]} does not listen"
                time.sleep(0.02)
        yield
    finally:
        process.kill()
        process.wait(READY_S)


@contextlib.contextmanager
def moto() -> Iterator[StoreLocation]:
    """Run moto on a thread. It has no persistence and does not check credentials."""
    from moto.server import ThreadedMotoServer

    server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    server.start()
    try:
        host, port = server.get_host_and_port()
        yield place_at(f"http://{host}:{port}", "sprawl-test", "sprawl-test-secret")
    finally:
        server.stop()
