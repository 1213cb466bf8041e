"""Create a network namespace whose loopback addresses have a round-trip delay."""

import fcntl
import os
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from bench.peers.measure import Missing
from bench.peers.process import TICK_S, stat_fields

RELAY = Path(__file__).with_name("relay.py")
DEVICE = "delay0"
ROUND_TRIP_MS_MAX = 10_000
# From <linux/if_tun.h>.
TUNSETIFF, TUNSETOFFLOAD = 0x4004_54CA, 0x4004_54D0
IFF_TUN, IFF_NO_PI, IFF_VNET_HDR = 0x1, 0x1000, 0x4000
TUN_F_CSUM, TUN_F_TSO4 = 0x1, 0x2
# Outgoing packets (iif lo) go to the device, and those that the relay writes are delivered locally.
# CUBIC is Linux's default; naming it makes results independent of the host's setting.
ROUTING = f"""link set lo up
link set {DEVICE} mtu 65535 txqueuelen 20000 up
route add 127.0.0.0/8 dev {DEVICE} src 127.0.0.1 table 100 congctl cubic
rule add pref 20 iif lo lookup 100
rule add pref 30 lookup local
rule del pref 0
"""
DEVICE_SETTINGS = {"route_localnet": "1", "accept_local": "1", "rp_filter": "0"}


class Link:
    """Controls the delay inside ``delayed_network``."""

    def __init__(self, relay: subprocess.Popen[bytes]) -> None:
        self._relay = relay

    def set_round_trip(self, round_trip_ms: float) -> None:
        """Change the delay, also for open connections."""
        if not 0 <= round_trip_ms <= ROUND_TRIP_MS_MAX:
            raise ValueError(
                f"the round trip must be from 0 to {ROUND_TRIP_MS_MAX} ms, not {round_trip_ms:g}"
            )
        assert self._relay.stdin is not None and self._relay.stdout is not None
        self._relay.stdin.write(f"{round_trip_ms / 2000}\n".encode())
        if not self._relay.stdout.readline():
            raise OSError("the packet relay exited")

    def exempt(self, port: int) -> None:
        """Remove the delay from new connections to ``port``."""
        for side in ("sport", "dport"):
            _run_ip(f"rule add pref 10 {side} {port} lookup local\n")

    def cpu_seconds(self) -> float:
        """Return the relay's CPU time, which includes the kernel's work to receive the packets."""
        fields = stat_fields(self._relay.pid)
        return (int(fields[11]) + int(fields[12])) * TICK_S


def _run_ip(commands: str) -> None:
    subprocess.run(["ip", "-batch", "-"], input=commands.encode(), check=True)


def _enter_namespace(stack: ExitStack) -> int:
    """Move this thread to a new namespace until ``stack`` closes, and return the TUN device."""
    original = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    stack.callback(os.close, original)
    os.unshare(os.CLONE_NEWNET)
    stack.callback(os.setns, original, os.CLONE_NEWNET)
    device = os.open("/dev/net/tun", os.O_RDWR)
    stack.callback(os.close, device)
    flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), flags))
    # Skip checksums and segmentation, as loopback does.
    fcntl.ioctl(device, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4)
    for name, value in DEVICE_SETTINGS.items():
        for scope in ("all", DEVICE):
            Path("/proc/sys/net/ipv4/conf", scope, name).write_text(value)
    _run_ip(ROUTING)
    return device


@contextmanager
def delayed_network(round_trip_ms: float) -> Iterator[Link]:
    """Delay the traffic of all sockets, threads and processes that this thread creates in the block.

    Servers that were started outside the block are unreachable inside it.
    """
    with ExitStack() as stack:
        try:
            device = _enter_namespace(stack)
        except (OSError, subprocess.CalledProcessError) as error:
            raise Missing(f"a network delay needs root, ip and /dev/net/tun: {error}") from error
        command, pipe = [sys.executable, "-IS", str(RELAY), str(device)], subprocess.PIPE
        relay = subprocess.Popen(command, bufsize=0, stdin=pipe, stdout=pipe, pass_fds=[device])
        link = Link(stack.enter_context(relay))
        stack.callback(relay.terminate)
        link.set_round_trip(round_trip_ms)
        yield link
