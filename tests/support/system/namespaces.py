"""Network namespaces on one bridge, so that each node appears to have its own machine.

The test process can always reach every namespace. Packets are dropped or rejected per direction.
``close`` removes the namespaces and the bridge.

The host gets routes but no addresses. Chromium aborts its pending requests whenever an address
appears or disappears, which would fail the browser tests that run at the same time.

Requires root, iproute2 and util-linux, but no firewall module. Dropped packets go to an unused MAC
address. Rejected packets go to the sender's loopback device, where the kernel resets them.
"""

import contextlib
import os
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from tests.support.system.command import run

RESET: Final = ("ss", "--kill", "--tcp")
"""Kills the connections that match the remaining arguments."""

DROP_LARGE: Final = ("-m", "length", "--length", "1401:", "-j", "DROP")
"""Ends an iptables rule that drops packets above 1,400 bytes."""

LIMIT_RATE: Final = ("root", "tbf", "rate", "8mbit", "burst", "16k", "latency", "200ms")
"""Ends a tc command that slows a device down."""

_NOBODY: Final = "02:00:00:00:00:00"
_BRIDGES_COUNT: Final = 250
# Reply to ARP only on the device that owns the address: rejected addresses are on loopback.
_OWN_ADDRESSES_ONLY: Final = "echo 1 >/proc/sys/net/ipv4/conf/all/arp_ignore"


@dataclass(frozen=True, slots=True)
class Space:
    """A network namespace whose ``name`` is unique on this machine."""

    name: str
    address: str

    @property
    def command(self) -> list[str]:
        """Return the command prefix that runs a program in this namespace."""
        return ["nsenter", f"--net=/run/netns/{self.name}"]

    def enter(self) -> None:
        """Move the calling thread into this namespace permanently."""
        with Path("/run/netns", self.name).open("rb") as file:
            os.setns(file, os.CLONE_NEWNET)

    def lose(self, to: Space) -> None:
        """Silently drop packets to the other namespace."""
        peer = [to.address, "lladdr", _NOBODY, "dev", "eth0", "nud", "permanent"]
        run("ip", "-n", self.name, "neigh", "replace", *peer)

    def find(self, to: Space) -> None:
        """Stop dropping packets to the other namespace."""
        run("ip", "-n", self.name, "neigh", "del", to.address, "dev", "eth0")

    def refuse(self, to: Space) -> None:
        """Reset connections to the other namespace and drop packets from it."""
        run("ip", "-n", self.name, "address", "add", f"{to.address}/32", "dev", "lo")

    def accept(self, to: Space) -> None:
        """Stop rejecting traffic to the other namespace."""
        run("ip", "-n", self.name, "address", "del", f"{to.address}/32", "dev", "lo")


def _start_without_address(device: str) -> None:
    """Bring a device up without the link-local address that IPv6 would give it."""
    if Path("/proc/sys/net/ipv6").exists():
        run("ip", "link", "set", device, "addrgenmode", "none")
    run("ip", "link", "set", device, "up")


class Network:
    """A set of connected namespaces. Use it as a context manager."""

    def __init__(self, count: int) -> None:
        self.spaces: Final[list[Space]] = []
        self._made: Final = contextlib.ExitStack()
        try:
            number = self._new_bridge()
            for host in range(2, count + 2):
                space = Space(f"sprawl{number}-{host}", f"198.18.{number}.{host}")
                self._add(space, f"sprawl{number}")
                self.spaces.append(space)
        except BaseException:
            self.close()
            raise

    def _new_bridge(self) -> int:
        """Create a bridge with the first unused number and return that number."""
        for number in range(_BRIDGES_COUNT):
            name = f"sprawl{number}"
            try:
                run("ip", "link", "add", name, "type", "bridge")
            except FileExistsError:
                continue
            self._made.callback(run, "ip", "link", "del", name)
            _start_without_address(name)
            # 198.18.0.0/15 is reserved for network testing.
            host = f"198.18.{number}.1"
            run("ip", "route", "add", "local", host, "dev", name)
            run("ip", "route", "add", f"198.18.{number}.0/24", "dev", name, "src", host)
            return number
        raise OSError(f"{_BRIDGES_COUNT} bridges already exist")

    def _add(self, space: Space, bridge: str) -> None:
        run("ip", "netns", "add", space.name)
        self._made.callback(run, "ip", "netns", "del", space.name)
        peer = ["type", "veth", "peer", "name", "eth0", "netns", space.name]
        run("ip", "link", "add", space.name, *peer)
        self._made.callback(run, "ip", "link", "del", space.name)
        run("ip", "link", "set", space.name, "master", bridge)
        _start_without_address(space.name)
        run(*space.command, "sh", "-c", _OWN_ADDRESSES_ONLY)
        run("ip", "-n", space.name, "address", "add", f"{space.address}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            run("ip", "-n", space.name, "link", "set", device, "up")

    def close(self) -> None:
        """Remove the namespaces and the bridge. Idempotent."""
        self._made.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()
