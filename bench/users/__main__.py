"""``python -m bench.users [name …]``: measure a node with 10,000 users and 100,000 ACL bindings.

``users-publish`` compares one of those users with the only token of another node, in publishes per
CPU second. The target is 0.95 or more. ``users-change`` reports the longest event loop stall during 100
changes, on a node that serves, commits and applies them. The target is under 10 ms.
"""

import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from statistics import median

import httpx

from bench.auth import PUBLISHER
from bench.peers.process import Server
from bench.peers.systems import ROOT, sprawl, sprawl_binary, sprawl_disk
from bench.runner import Benchmark, run_benchmarks
from sprawl.limits import SESSION_CHECK_S
from sprawl.security.acls import AclOperation, PatternType, Permission, ResourceType
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from sprawl.security.rules import Rule, generate_token, hash_token
from sprawl.security.scram import derive_verifiers
from tests.support.kafka.wire import Wire
from tests.support.ports import free_port

USERS_COUNT = 10_000
BINDINGS_PER_USER = 10
USERS_PER_REQUEST = 250
CREATE_ACLS = 30


class Admin:
    """The settings of a node, and an admin's connections to it."""

    def __init__(self, folder: Path) -> None:
        file, self.kafka_port = folder / "admin.conf", free_port()
        self._token = create_token(file, Principal("ops", admin=True))
        self.settings = {"SPRAWL_AUTH_FILE": str(file), "SPRAWL_KAFKA_PORT": str(self.kafka_port)}

    def connect(self, stack: ExitStack, address: str) -> None:
        """Log in over both protocols."""
        headers = {"Authorization": f"Bearer {self._token}"}
        client = httpx.Client(base_url=f"http://{address}/v1", headers=headers, timeout=120)
        self._http = stack.enter_context(client)
        self._wire = stack.enter_context(Wire(self.kafka_port))
        assert not self._wire.login(self._token).error_code

    def call(self, method: str, path: str, **body: object) -> None:
        """Send an HTTP request that must succeed."""
        self._http.request(method, path, json=body or None).raise_for_status()

    def allow_writes(self, prefixes: list[tuple[str, str]]) -> None:
        """Create a binding for each user and topic prefix."""
        common = {
            "resource_type": ResourceType.TOPIC,
            "resource_pattern_type": PatternType.PREFIXED,
            "host": "*",
            "operation": AclOperation.WRITE,
            "permission_type": Permission.ALLOW,
        }
        creations = [
            common | {"principal": f"User:{user}", "resource_name": prefix}
            for user, prefix in prefixes
        ]
        results = self._wire.call(CREATE_ACLS, 1, {"creations": creations}).results
        assert not any(one.error_code for one in results), results[0]

    def create_users(self) -> list[str]:
        """Create all users with SCRAM verifiers and bindings, and return their tokens."""
        tokens, verifiers = (
            [generate_token() for _ in range(USERS_COUNT)],
            derive_verifiers("bench"),
        )
        for first in range(0, USERS_COUNT, USERS_PER_REQUEST):
            rules = [
                Rule("token", Principal(f"user{n}"), hash_token(tokens[n]), verifiers)
                for n in range(first, first + USERS_PER_REQUEST)
            ]
            self.call("POST", "/users:import", rules="\n".join(one.line() for one in rules))
            own = [
                (one.name, f"{one.name}.{n}.") for one in rules for n in range(1, BINDINGS_PER_USER)
            ]
            self.allow_writes(own + [(one.name, "orders.") for one in rules])
        self.call("PUT", "/topics/orders.eu")
        return tokens


def cpu_ns_per_publish(server: Server, port: int, token: str) -> float:
    """Send 20,000 single publishes, 16 at a time, and measure the node's event loop thread."""
    request = (
        "POST /v1/topics/orders.eu/messages HTTP/1.1\r\nHost: localhost\r\n"
        f"Authorization: Bearer {token}\r\nContent-Length: 100\r\n\r\n{'x' * 100}"
    ).encode()
    schedstat, count, depth = Path(f"/proc/{server.process.pid}/schedstat"), 20_000, 16
    with socket.create_connection(("127.0.0.1", port), timeout=60) as connection:
        before_ns = int(schedstat.read_text().split()[0])
        for _ in range(count // depth):
            connection.sendall(request * depth)
            responses = b""
            while responses.count(b"HTTP/1.1 201") < depth:
                received = connection.recv(1 << 16)
                assert received, responses
                responses += received
        return (int(schedstat.read_text().split()[0]) - before_ns) / count


def publish(folder: Path) -> dict[str, float]:
    """Compare single publishes that a binding allows with those that an auth file allows."""
    admin, token = Admin(folder), create_token(folder / "auth.conf", PUBLISHER)

    def start(name: str, settings: dict[str, str]) -> tuple[Server, int]:
        port, directory = free_port(), folder / name
        directory.mkdir()
        launch = sprawl(sprawl_binary() or "sprawl", directory, port)
        env = {**launch.env, "SPRAWL_STORAGE_MEMORY_MAX_SIZE": "512MiB", **settings}
        return stack.enter_context(Server(replace(launch, env=env), directory, 0)), port

    with ExitStack() as stack:
        one = start("one", {"SPRAWL_AUTH_FILE": str(folder / "auth.conf")})
        many = start("many", admin.settings)
        admin.connect(stack, f"127.0.0.1:{many[1]}")
        loads = (*one, token), (*many, admin.create_users()[-1])
        pool = stack.enter_context(ThreadPoolExecutor())
        pairs = [list(pool.map(lambda load: cpu_ns_per_publish(*load), loads)) for _ in range(21)]
    return {
        "value": median(first / second for first, second in pairs),
        "one_user_ns": median(first for first, _ in pairs),
        "many_users_ns": median(second for _, second in pairs),
    }


def change(folder: Path) -> dict[str, float]:
    """Make each kind of change 20 times, while 500 other users are connected."""
    admin, port, stalls = Admin(folder), free_port(), folder / "stalls"
    launch = sprawl_disk(sys.executable, folder, port)
    command = [sys.executable, "-m", "bench.timed_node", *launch.command[1:]]
    env = {**launch.env, **admin.settings, "STALLS_FILE": str(stalls), "PYTHONPATH": str(ROOT)}
    with ExitStack() as stack:
        stack.enter_context(Server(replace(launch, command=command, env=env), folder, 0))
        admin.connect(stack, f"127.0.0.1:{port}")
        for token in admin.create_users()[-500:]:
            assert not stack.enter_context(Wire(admin.kafka_port)).login(token).error_code
        stalls.write_text("")
        for number in range(20):
            admin.call("POST", "/users", name=f"new{number}", scram=True)
            admin.call("PATCH", f"/users/user{number}", read=["orders.>"])
            admin.call("POST", f"/users/user{number}:rotate")
            admin.allow_writes([("*", f"shared{number}.")])
            admin.call("DELETE", f"/users/user{number}")
            # Include the check of the open connections.
            time.sleep(SESSION_CHECK_S)
        stalls_ms = sorted(map(float, stalls.read_text().split()))
    return {"value": stalls_ms[-1], "tenth_longest_ms": stalls_ms[-10:][0]}


FIGURES: dict[str, Benchmark] = {
    "users-publish": ("single publishes with 10,000 users", "of the rate with one", publish),
    "users-change": ("longest stall while users change", "ms", change),
}


if __name__ == "__main__":
    sys.exit(run_benchmarks("bench.users", __doc__ or "", FIGURES, uses_load_generator=False))
