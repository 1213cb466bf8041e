"""S3-compatible servers that tests run as a process or a thread."""

import contextlib
import os
import secrets
import socket
import subprocess
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import psutil

from sprawl.cloud.store.location import StoreLocation, parse_location
from tests.support.needs import s3s_fs
from tests.support.ports import free_port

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
    program = s3s_fs()
    assert program
    port = free_port()
    (folder / "data").mkdir(parents=True)
    command = [program, "--host", "127.0.0.1", "--port", str(port)]
    command += ["--access-key", "sprawl-test", "--secret-key", "sprawl-test-secret"]
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(
            [*command, str(folder / "data")], stdout=log, stderr=log, env=os.environ
        )
    try:
        deadline = time.monotonic() + READY_S
        while True:
            try:
                socket.create_connection(("127.0.0.1", port), 1).close()
                break
            except ConnectionRefusedError:
                assert process.poll() is None, (folder / "log").read_text()
                assert time.monotonic() < deadline, "s3s-fs does not listen"
                time.sleep(0.02)
        yield place_at(f"http://127.0.0.1:{port}", "sprawl-test", "sprawl-test-secret")
    finally:
        process.terminate()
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
