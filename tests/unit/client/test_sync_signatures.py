"""The blocking client has the methods of the asyncio client, with the same parameters."""

import inspect
from collections.abc import Iterator
from typing import get_type_hints

import pytest

from sprawl import client
from sprawl.client import dead_letters, schedules, subscriptions, sync, topics, transaction

BATCHING_METHODS = (
    "add_last",
    "as_bytes",
    "begin",
    "checked_bytes",
    "encode_payload",
    "extra_of",
    "refuse",
    "with_delay",
)
# Each pair of classes, and the methods that only one of them has. Most of those are internal.
PAIRS = [
    (client.Client, sync.Client, set()),
    (client.Producer, sync.Producer, {"ready", "send", *BATCHING_METHODS, "release_loop"}),
    (
        client.Reader,
        sync.Reader,
        {"close", "aclose", "fill", "taken", "include_times", "reset_after_fork", "release_loop"},
    ),
    (client.Subscription, sync.Subscription, {"ack_and_fetch", "open_with", "release_loop"}),
    (client.LeasedMessage, sync.LeasedMessage, set()),
    (transaction.Transaction, sync.Transaction, set()),
    (topics.Topics, sync.Topics, set()),
    (subscriptions.Subscriptions, sync.Subscriptions, {"with_retry", "preferring_history"}),
    (schedules.Schedules, sync.Schedules, set()),
    (dead_letters.DeadLetters, sync.DeadLetters, set()),
]


def _methods(kind):
    members = inspect.getmembers(kind, inspect.isroutine)
    return {name: method for name, method in members if not name.startswith("_")}


def _parameters(function):
    parameters = inspect.signature(function).parameters.values()
    # Each client has its own `LeasedMessage`.
    return [
        f"{one} ({one.kind.name})".replace("sync_subscription.", "lease.") for one in parameters
    ]


@pytest.mark.parametrize(("original", "blocking", "unshared"), PAIRS)
def test_methods_and_parameters_agree(original, blocking, unshared):
    originals, derived = _methods(original), _methods(blocking)
    assert originals.keys() ^ derived.keys() == unshared
    for name in originals.keys() & derived.keys():
        unwrapped = inspect.unwrap(derived[name])
        assert not inspect.iscoroutinefunction(unwrapped), name
        assert not inspect.isasyncgenfunction(unwrapped), name
        # `Topics.put` forwards `**config`, and the asyncio producer's `publish_nowait` is compiled.
        if derived[name] is not sync.Topics.put and inspect.isfunction(originals[name]):
            assert _parameters(derived[name]) == _parameters(originals[name]), name


def test_constructors_agree():
    original = [one for one in _parameters(client.Client) if not one.startswith("rng:")]
    assert _parameters(sync.Client) == original


def test_publish_nowait_has_the_parameters_of_publish():
    assert _parameters(sync.Producer.publish_nowait) == _parameters(client.Producer.publish)


@pytest.mark.parametrize(
    "blocking", [sync.Topics, sync.Subscriptions, sync.Schedules, sync.DeadLetters]
)
def test_type_hints_match_the_signatures(blocking):
    for name, method in _methods(blocking).items():
        assert get_type_hints(method)["return"] == inspect.signature(method).return_annotation, name
    assert get_type_hints(blocking.list)["return"].__origin__ is Iterator
