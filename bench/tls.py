"""Compare single publishes over TLS with nginx and nchan: ``python -m bench.tls``.

Both servers keep 128-byte messages in memory, use the same certificate, TLS 1.3 and AES-256-GCM,
and run at the same time on one CPU, so that a noisy machine slows both alike. wrk runs on another
with 16 keep-alive connections to each. CPU time per publish shows the cost if wrk is the bottleneck.
"""

import argparse
import os
import re
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from statistics import median

from bench.peers.process import Launch, Server, on_core
from bench.peers.systems import SYSTEMS, nchan_stored, sprawl
from sprawl.security.authority import create_authority, issue
from tests.support.ports import free_port

SUITE = ("TLS_AES_256_GCM_SHA384", "TLSv1.3", 256)
TARGET = 1.0


def sprawl_tls(binary: str, workdir: Path, port: int) -> Launch:
    launch = sprawl(binary, workdir, port)
    return replace(launch, command=[*launch.command, "-tlsCert=tls.pem", "-tlsKey=tls.pem"])


def nchan_tls(binary: str, workdir: Path, port: int) -> Launch:
    launch = nchan_stored(binary, workdir, port)
    config = workdir / "nginx.conf"
    tls = (
        " ssl; ssl_certificate tls.pem; ssl_certificate_key tls.pem;"
        f" ssl_protocols {SUITE[1]}; ssl_conf_command Ciphersuites {SUITE[0]};"
    )
    config.write_text(re.sub(r"(listen [^;]+);", rf"\1{tls}", config.read_text()))
    return launch


SERVERS = {"sprawl": (sprawl_tls, "/v1/topics/t/messages"), "nchan": (nchan_tls, "/pub/t")}


def check_suite(port: int, ca_pem: str) -> None:
    context = ssl.create_default_context(cadata=ca_pem)
    with context.wrap_socket(
        socket.create_connection(("127.0.0.1", port)), server_hostname="127.0.0.1"
    ) as tls:
        if tls.cipher() != SUITE:
            sys.exit(f"the server negotiated {tls.cipher()} instead of {SUITE}")


def run_wrk(url: str, script: Path, seconds: int) -> tuple[int, float]:
    """Return the number of publishes and their rate. Exit if any failed."""
    command = ["wrk", "-t1", "-c16", f"-d{seconds}s", "-s", str(script), url]
    with on_core(max(os.sched_getaffinity(0))):
        report = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    found = re.search(r"([1-9]\d*) requests in.*Requests/sec: +([\d.]+)", report, re.DOTALL)
    if found is None or "Non-2xx" in report or "Socket errors" in report:
        sys.exit(f"invalid sample:\n{report}")
    return int(found[1]), float(found[2])


def sample(server: Server, url: str, script: Path, seconds: int) -> tuple[float, float]:
    """Return publishes per second and the server's CPU microseconds per publish."""
    before = server.cpu()
    count, rate = run_wrk(url, script, seconds)
    used = server.cpu().since(before)
    return rate, (used.user_s + used.system_s) / count * 1e6


@contextmanager
def serve(name: str) -> Iterator[Callable[[int], tuple[float, float]]]:
    """Run a server, and yield a function that samples it for a number of seconds."""
    configure, path = SERVERS[name]
    binary = SYSTEMS[name].find() or sys.exit(f"{name} is missing: {SYSTEMS[name].install}")
    authority = create_authority("bench", datetime.now(UTC))
    pair = issue(authority, name, ["127.0.0.1"], datetime.now(UTC), 1)
    with tempfile.TemporaryDirectory() as folder:
        workdir, port = Path(folder), free_port()
        (workdir / "tls.pem").write_text(pair.certificate_pem + pair.key_pem)
        script = workdir / "post.lua"
        script.write_text('wrk.method = "POST"\nwrk.body = string.rep("x", 128)\n')
        url = f"https://127.0.0.1:{port}{path}"
        with Server(
            configure(binary, workdir, port), workdir, min(os.sched_getaffinity(0))
        ) as server:
            check_suite(port, authority.certificate_pem)
            run_wrk(url, script, 1)  # Warm-up.
            yield partial(sample, server, url, script)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=2)
    options = parser.parse_args()
    if shutil.which("wrk") is None:
        sys.exit("wrk is missing: run scripts/bench-peers.sh")
    rates: dict[str, list[float]] = {name: [] for name in SERVERS}
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        samplers = {name: stack.enter_context(serve(name)) for name in SERVERS}
        for number in range(1, options.rounds + 1):
            running = {name: pool.submit(take, options.seconds) for name, take in samplers.items()}
            for name, future in running.items():
                rate, cpu_us = future.result()
                rates[name].append(rate)
                print(f"round {number} {name:6} {rate:9,.0f}/s {cpu_us:5.1f} µs CPU per publish")
    ours, peer = median(rates["sprawl"]), median(rates["nchan"])
    ratio = median(a / b for a, b in zip(rates["sprawl"], rates["nchan"], strict=True))
    print(f"sprawl {ours:,.0f}/s, nchan {peer:,.0f}/s: {ratio:.2f}× (target {TARGET}×)")


if __name__ == "__main__":
    main()
