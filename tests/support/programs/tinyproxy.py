"""Run tinyproxy on a loopback port."""

import re
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.polling import until
from tests.support.ports import free_port

PASSWORD = "s3cr3t"


@dataclass(frozen=True)
class Tinyproxy:
    """A running proxy. ``url`` includes the user name and password."""

    url: str
    log: Path

    @property
    def tunnels(self) -> list[str]:
        """The ``host:port`` of each CONNECT request so far."""
        return re.findall(r"CONNECT (\S+) HTTP", self.log.read_text())


@contextmanager
def run_tinyproxy(folder: Path) -> Iterator[Tinyproxy]:
    """Run a proxy that requires a password."""
    port, config, log = free_port(), folder / "proxy.conf", folder / "proxy.log"
    config.write_text(f'Listen 127.0.0.1\nPort {port}\nLogFile "{log}"\nBasicAuth me {PASSWORD}\n')

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(["tinyproxy", "-d", "-c", config]) as process:
        try:
            until(is_listening)
            yield Tinyproxy(f"http://me:{PASSWORD}@127.0.0.1:{port}", log)
        finally:
            process.kill()
