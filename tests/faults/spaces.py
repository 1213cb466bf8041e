"""Network namespaces on one bridge: a machine of its own for each node, as far as the others see it.

In: how many. Out: a ``Network`` of ``Space``s, which whoever made it reaches all the time, whatever is cut between them.
Invariants: packets are lost or refused one direction at a time; namespaces, bridge and addresses are gone after ``close``.
Needs root, iproute2 and util-linux, and no module of a firewall: what is lost goes to a hardware address that nobody has, and
what is refused to the sender's own loopback device, where the kernel answers it with a reset.
"""

import contextlib
import ctypes
import os
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from tests.faults.command import run

RESET: Final = ("ss", "--kill", "--tcp")
"""Ends the connections that the rest of the command names."""

_NOBODY: Final = "02:00:00:00:00:00"
_BRIDGES_COUNT: Final = 250
_CLONE_NEWNET: Final = 0x4000_0000
# Answers for an address on the device that has it alone: one that is refused lies on another one.
_OWN_ADDRESSES_ONLY: Final = "echo 1 >/proc/sys/net/ipv4/conf/all/arp_ignore"


@dataclass(frozen=True, slots=True)
class Space:
    """One namespace; ``name`` is its own in this machine."""

    name: str
    address: str

    @property
    def command(self) -> list[str]:
        """What runs a program in it."""
        return ["nsenter", f"--net=/run/netns/{self.name}"]

    def enter(self) -> None:
        """The thread that calls is in it for the rest of its life."""
        with Path("/run/netns", self.name).open("rb") as file:
            if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), _CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), self.name)

    def lose(self, to: "Space") -> None:
        """What goes from here to there is lost, and nobody is told."""
        peer = [to.address, "lladdr", _NOBODY, "dev", "eth0", "nud", "permanent"]
        run("ip", "-n", self.name, "neigh", "replace", *peer)

    def find(self, to: "Space") -> None:
        """It arrives again."""
        run("ip", "-n", self.name, "neigh", "del", to.address, "dev", "eth0")

    def refuse(self, to: "Space") -> None:
        """What goes from here to there is answered by a reset; what comes from there is lost."""
        run("ip", "-n", self.name, "address", "add", f"{to.address}/32", "dev", "lo")

    def accept(self, to: "Space") -> None:
        """It is taken again."""
        run("ip", "-n", self.name, "address", "del", f"{to.address}/32", "dev", "lo")


class Network:
    """Spaces that reach each other; use it as a context manager."""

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
        """Makes the first one that nobody has, and gives its number."""
        for number in range(_BRIDGES_COUNT):
            name = f"sprawl{number}"
            try:
                run("ip", "link", "add", name, "type", "bridge")
            except FileExistsError:
                continue
            self._made.callback(run, "ip", "link", "del", name)
            # 198.18.0.0/15 is for tests of networks: nobody has it.
            run("ip", "address", "add", f"198.18.{number}.1/24", "dev", name)
            run("ip", "link", "set", name, "up")
            return number
        raise OSError(f"{_BRIDGES_COUNT} bridges are there already")

    def _add(self, space: Space, bridge: str) -> None:
        run("ip", "netns", "add", space.name)
        self._made.callback(run, "ip", "netns", "del", space.name)
        peer = ["type", "veth", "peer", "name", "eth0", "netns", space.name]
        run("ip", "link", "add", space.name, *peer)
        self._made.callback(run, "ip", "link", "del", space.name)
        run("ip", "link", "set", space.name, "master", bridge, "up")
        run(*space.command, "sh", "-c", _OWN_ADDRESSES_ONLY)
        run("ip", "-n", space.name, "address", "add", f"{space.address}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            run("ip", "-n", space.name, "link", "set", device, "up")

    def close(self) -> None:
        """Takes all away; twice does nothing."""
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
