"""What HTTP and ``sprawlctl`` print as a resource's settings is valid and complete input.

The examples must cover every ``PUT`` and ``PATCH``, and every field of its request, so a new resource
or setting fails here until it has one.
"""

import json
from collections.abc import Callable
from itertools import count
from operator import itemgetter
from typing import NamedTuple

import pytest
from msgspec import inspect

from sprawl.edge.endpoints import ENDPOINTS
from tests.support.nodes.cluster import Nodes, close_and_report
from tests.support.nodes.sprawlctl import ctl
from tests.support.security.users import Admin


class Kind(NamedTuple):
    """A kind of resource. ``{}`` stands for the name of one."""

    path: str
    command: str
    examples: list[dict]
    select: Callable = lambda document: document
    """Finds the settings in a description."""
    state: tuple[str, ...] = ()
    """The printed fields among them that are not settings."""
    write_only: tuple[str, ...] = ()
    method: str = "PUT"
    prepare: tuple[str, str, Callable] | None = None
    """The method, path and body of a request that must come first."""


_TOPIC_EXAMPLES = [
    {},
    {
        "partitions": 3,
        "replicas": 1,
        "retention": {"age_s": 600, "bytes": 1 << 30, "count": 7, "acknowledged": True},
        "ttl_s": 60,
        "durability": "memory",
        "discard": "old",
        "dedup_window_s": 0,
        "partitioner": "xxh3",
        "max_message_bytes": 1_000,
        "time_basis": "record",
        "sqs_queue": True,
    },
    {"compaction": True},
    {
        "cleanup_policy": "compact,delete",
        "tombstone_retention_s": 5,
        "min_compaction_lag_s": 6,
        "kafka": {
            "timestamp_type": "LogAppendTime",
            "timestamp_before_max_ms": 1,
            "timestamp_after_max_ms": 2**63 - 2,
            "max_batch_bytes": 3_000,
            "min_insync_replicas": 2,
            "max_compaction_lag_s": 7,
            "retention_bytes_is_minimum": True,
            "hints": {"segment.ms": "1000"},
        },
    },
    {"mirror": {"cluster_id": "source", "topic_id": "one"}},
    {"mirror": {"cluster_id": "source", "topic_id": "one", "promoted": True}, "promoted_at_s": 9},
]
_SUBSCRIPTION_EXAMPLES = [
    {"topics": ["jobs"]},
    {
        "topics": ["jobs", "mail.>"],
        "from": "earliest",
        "ack": "auto",
        "lease_s": 0.5,
        "max_in_flight": 7,
        "retry": [0.25, 9],
        "max_attempts": 0,
        "dead_letter": "failed",
        "order": "none",
        "idle_expiry_s": 3_600,
        "filter": {"headers": {"region": "eu"}},
        "on_full": "disconnect",
        "hold_retention": True,
        "history": True,
        "max_rate": 0.5,
        "fair": True,
        "max_in_flight_per_key": 2,
        "max_rate_per_key": 1.5,
    },
    {"topics": ["jobs"], "sqs": {"attributes": {"DelaySeconds": "5"}, "tags": {"team": "a"}}},
    {
        "topics": ["jobs"],
        "push": {
            "url": "http://127.0.0.1:9/hook",
            "secret_ref": "hook",
            "headers": {"x-team": "a"},
            "concurrency": 3,
        },
    },
]
_YEARLY = {"topic": "ticks", "cron": "0 0 1 1 *"}
_SCHEDULE_EXAMPLES = [
    _YEARLY,
    _YEARLY | {"timezone": "Asia/Tokyo", "missed": "all", "payload": "é", "key": "k"},
    _YEARLY | {"json": {"id": 2**63, "none": None}, "headers": {"a": "b"}},
    _YEARLY | {"json": None},
    {"topic": "ticks", "every_s": 10**7, "base64": "/wA="},
]
_QUOTAS = ("requests_per_s", "publish_bytes_per_s", "read_bytes_per_s", "connections", "partitions")
_USER_EXAMPLES = [
    {"admin": True},
    {
        "monitor": True,
        **{right: [f"{right}.>"] for right in ("publish", "read", "fetch", "describe", "manage")},
        "subscriptions": ["team.*"],
        "quotas": dict.fromkeys((*_QUOTAS, "stored_bytes"), 10**6),
        "expires": "2100-01-02T03:04:05.000Z",
    },
]
_KINDS = {
    "topic": Kind(
        "/v1/topics/{}",
        "topic show {}",
        _TOPIC_EXAMPLES,
        itemgetter("config"),
    ),
    "subscription": Kind(
        "/v1/subscriptions/{}",
        "subscription show {}",
        _SUBSCRIPTION_EXAMPLES,
        itemgetter("config"),
    ),
    "key": Kind(
        "/v1/subscriptions/{}/keys",
        "subscription key ls {}",
        [{"key": "é", "max_in_flight": 0, "max_rate": 0.5}, {"key_base64": "/wA=", "paused": True}],
        lambda found: (found["keys"] if isinstance(found, dict) else found)[0],
        method="PATCH",
        prepare=("PUT", "/v1/subscriptions/{}", lambda _: {"topics": ["jobs"], "order": "none"}),
    ),
    "schedule": Kind(
        "/v1/schedules/{}",
        "schedule show {}",
        _SCHEDULE_EXAMPLES,
        state=("name", "owner", "paused", "next_at", "last_at", "published", "skipped", "error"),
    ),
    "user": Kind(
        "/v1/users/{}",
        "token show {}",
        _USER_EXAMPLES,
        state=(
            *("name", "source", "kind", "status", "token_id", "scram"),
            *("acls", "acls_count", "previous_secret_expires", "usage"),
        ),
        write_only=("mode",),
        method="PATCH",
        prepare=("POST", "/v1/users", lambda name: {"name": name, "read": ["other"]}),
    ),
}
# These store messages or positions.
_WITHOUT_SETTINGS = {"submit_job_batch", "put_reply", "put_mirror_offsets"}
_numbers = count()


@pytest.fixture(scope="module")
def admin(tmp_path_factory):
    return Admin(tmp_path_factory.mktemp("printed"))


@pytest.fixture(scope="module")
def node(admin):
    folder = admin.file.parent
    (secrets := folder / "secrets").mkdir()
    (secrets / "hook").write_text("whsec_" + "c3Nz" * 8)
    (secrets / "hook").chmod(0o600)
    settings = admin.settings(SPRAWL_PUSH_ALLOW="127.0.0.1", SPRAWL_PUSH_SECRETS_DIR=str(secrets))
    for nodes in close_and_report(Nodes(folder), folder):
        yield nodes.start("one", **settings)


def _endpoints():
    found = (one for one in ENDPOINTS if one.method in {"PUT", "PATCH"})
    return [
        one for one in found if one.path.startswith("/v1/") and one.name not in _WITHOUT_SETTINGS
    ]


def _pattern(path):
    return "/".join("{}" if part.startswith("{") else part for part in path.split("/"))


def _uncovered(info, examples, prefix=""):
    """Yield the fields of a request type, also nested ones, that no example has."""
    for one in getattr(info, "types", [info]):
        for field in one.fields if isinstance(one, inspect.StructType) else ():
            name = field.encode_name
            if values := [example[name] for example in examples if name in example]:
                yield from _uncovered(field.type, values, f"{prefix}{name}.")
            else:
                yield prefix + name


def _contains(printed, given):
    if isinstance(given, dict):
        return all(name in printed and _contains(printed[name], given[name]) for name in given)
    return printed == given


@pytest.mark.parametrize("endpoint", _endpoints(), ids=lambda one: one.name)
def test_every_setting_has_an_example(endpoint):
    kind = {one.path: one for one in _KINDS.values()}[_pattern(endpoint.path)]
    assert (*_uncovered(inspect.type_info(endpoint.request), kind.examples),) == kind.write_only


@pytest.mark.medium
@pytest.mark.parametrize("tool", ["http", "sprawlctl"])
@pytest.mark.parametrize("kind", _KINDS.values(), ids=_KINDS)
def test_printed_settings_recreate_the_resource(node, admin, kind, tool):
    def write(name, settings):
        response = admin.request(node, kind.method, kind.path.format(name), settings)
        assert response.is_success, (settings, response.text)

    def create(settings):
        name = f"printed-{next(_numbers)}"
        if kind.prepare:
            method, path, body = kind.prepare
            admin.call(node, method, path.format(name), **body(name))
        write(name, settings)
        return name

    def show(name, tool):
        if tool == "http":
            document = admin.call(node, "GET", kind.path.format(name))
        else:
            result = ctl(
                node, "--token", admin.token, *kind.command.format(name).split(), "-o", "json"
            )
            assert result.returncode == 0, result.stderr
            document = json.loads(result.stdout)
        return {key: value for key, value in kind.select(document).items() if key not in kind.state}

    for example in kind.examples:
        name = create(example)
        stored, printed = show(name, "http"), show(name, tool)
        assert _contains(printed, example), (printed, example)
        write(name, printed)
        assert show(name, "http") == stored
        assert show(create(printed), "http") == stored
