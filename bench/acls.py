"""``python -m bench.acls [name …]``: event loop stalls with 10,000 users and 100,000 ACL bindings.

The benchmarks run a node's code without its network, and report the CPU time of the longest event
loop iteration. The target is under 10 ms.
"""

import asyncio
import gc
import sys
import time
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from bench.runner import Benchmark, run_benchmarks
from sprawl.kafka.admin.acl_filters import AclFilter
from sprawl.kafka.admin.acls_api import encode_description
from sprawl.kafka.codec import encode_response
from sprawl.limits import ACLS_PER_USER_MAX
from sprawl.node.process.runtime import _GC_THRESHOLDS
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.logins import Credential
from sprawl.security.rules import hash_token
from sprawl.security.sessions import Sessions
from sprawl.security.users import UserRecord
from sprawl.system.clock import SystemClock
from tests.support.kafka.acls import ANY_ACL, DESCRIBE_ACLS, binding

USERS = [f"user-{number}" for number in range(10_000)]

Work = Coroutine[None, None, None]


class Connection:
    """Stands for a Kafka connection, which accepts every change of its ACLs."""

    is_updated = False

    def update(self, *_: object) -> bool:
        """Accept new rights."""
        self.is_updated = True
        return True

    def revoke(self) -> None:
        """Fail the benchmark."""
        raise AssertionError("an added ACL closed a connection")


def describe_all(authenticator: RuleAuthenticator) -> Work:
    """Prepare a DescribeAcls without a filter."""
    names = dict.fromkeys(("resource_name_filter", "principal_filter", "host_filter"))
    wanted = AclFilter(SimpleNamespace(**ANY_ACL, **names))
    # This imports the schema.
    encode_response(DESCRIBE_ACLS, 3, 0, {})

    async def describe() -> None:
        body = await encode_description(3, wanted.scan(authenticator.users))
        encode_response(DESCRIBE_ACLS, 3, 0, body)

    return describe()


def change_all_users(authenticator: RuleAuthenticator) -> Work:
    """Prepare the largest change to ``User:*``, with one connection for each user."""
    sessions, connections = Sessions(authenticator), {name: Connection() for name in USERS}
    for name, connection in connections.items():
        principal = authenticator.current_rights(name)
        sessions.open(connection, Credential("token", name), principal)
    acls = tuple(binding(f"allow read topic public.{at}") for at in range(ACLS_PER_USER_MAX))

    async def change() -> None:
        authenticator.put_user("*", UserRecord("*", acls=acls))
        authenticator.notify_change()
        await sessions._maintain()  # noqa: SLF001 # one run of the job
        assert all(one.is_updated for one in connections.values())

    return change()


def measure(prepare: Callable[[RuleAuthenticator], Work], _folder: Path) -> dict[str, float]:
    """Return the longest iteration and the total CPU time."""
    gc.set_threshold(*_GC_THRESHOLDS)
    authenticator = RuleAuthenticator((), SystemClock(), lambda: [bytes(32)])
    for name in USERS:
        acls = tuple(binding(f"allow write topic {name}.{at}") for at in range(10))
        authenticator.put_user(name, UserRecord(name, acls=acls, sha256=hash_token(name)))

    async def run() -> dict[str, float]:
        task, steps_ms = asyncio.create_task(prepare(authenticator)), []
        gc.collect()
        while not task.done():
            started_s = time.thread_time()
            await asyncio.sleep(0)
            steps_ms.append((time.thread_time() - started_s) * 1_000)
        await task
        return {"value": max(steps_ms), "total_ms": sum(steps_ms)}

    return asyncio.run(run())


FIGURES: dict[str, Benchmark] = {
    "acls-describe": ("longest stall of DescribeAcls", "ms", partial(measure, describe_all)),
    "acls-all-users": (
        "longest stall of a change to User:*",
        "ms",
        partial(measure, change_all_users),
    ),
}


if __name__ == "__main__":
    sys.exit(run_benchmarks("bench.acls", __doc__ or "", FIGURES, uses_load_generator=False))
