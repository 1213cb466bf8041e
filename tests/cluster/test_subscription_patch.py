"""Partial updates of a subscription, on one node and on four."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import httpx
import pytest

from sprawl.client.sync import Client
from sprawl.errors import InvalidRequest, NotFound
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import start_sharded


@pytest.fixture(scope="module", params=[1, pytest.param(4, marks=pytest.mark.long)])
def urls(request, tmp_path_factory):
    settings = {"SPRAWL_PUSH_ALLOW": "127.0.0.1"}
    with closing(Nodes(tmp_path_factory.mktemp("nodes"))) as nodes:
        if request.param == 1:
            nodes.start("n0", **settings)
        else:
            start_sharded(nodes, request.param, **settings)
        yield [node.url for node in nodes.all]


@pytest.fixture
def subscriptions(urls):
    with Client(urls) as client:
        yield client.subscriptions()


def test_simultaneous_edits_are_all_kept(urls, subscriptions):
    subscriptions.put("racing", topics=["jobs"])

    def edit(number, change):
        with Client(urls[number % len(urls)]) as client:
            client.subscriptions().edit("racing", **dict([change]))

    for value in range(2, 7):
        # An edit of the first two waits for other nodes before it is stored.
        changes = {"topics": ["jobs", f"more-{value}.>"], "dead_letter": f"failed-{value}"}
        changes |= dict.fromkeys(("lease_s", "max_attempts", "max_in_flight", "max_rate"), value)
        with ThreadPoolExecutor(len(changes)) as pool:
            list(pool.map(edit, range(len(changes)), changes.items()))
        config = httpx.get(f"{urls[0]}/v1/subscriptions/racing", timeout=60).json()["config"]
        assert {name: config[name] for name in changes} == changes


def test_null_restores_a_default_and_a_webhook_keeps_its_other_fields(urls, subscriptions):
    push = {"url": f"{urls[0]}/hook", "headers": {"team": "a"}}
    subscriptions.put("hook", topics=["jobs"], max_attempts=3, headers={"a": "1"}, push=push)
    changes = {"max_attempts": None, "filter": {"headers": {"b": "2"}}, "push": {"concurrency": 2}}
    config = subscriptions.patch("hook", changes).config
    assert (config.max_attempts, config.filter) == (10, changes["filter"])
    assert config.push == push | {"concurrency": 2, "secret_ref": ""}
    assert subscriptions.edit("hook", push={"url": push["url"]}).config.push["headers"] == {}
    assert subscriptions.patch("hook", {"push": None}).config.push is None


def test_an_invalid_patch_changes_nothing(subscriptions):
    before = subscriptions.put("strict", topics=["jobs"]).config
    for location, changes in {
        "/lease": {"lease": None},
        "/lease_s": {"lease_s": "long"},
        "/topics": {"topics": None},
        "/push/url": {"push": {"concurrency": 2}},
    }.items():
        with pytest.raises(InvalidRequest) as raised:
            subscriptions.patch("strict", changes | {"max_attempts": 1})
        assert raised.value.location == location
    assert subscriptions.get("strict").config == before
    with pytest.raises(NotFound):
        subscriptions.patch("missing", {"topics": ["jobs"]})
