"""Subscription options that an earlier version would drop wait until every member is upgraded."""

from functools import partial

import httpx
import pytest

from tests.support.api.calls import ask, call, retry_unavailable
from tests.support.nodes.cluster import until_both_replicate
from tests.support.polling import until

pytestmark = pytest.mark.long


def _put(node, name, **options):
    url, body = f"{node.url}/v1/subscriptions/{name}?replace=true", {"topics": ["jobs"], **options}
    return retry_unavailable(partial(httpx.put, url, json=body, timeout=60))


def test_options_are_rejected_until_the_last_member_is_upgraded(nodes):
    old = nodes.make("old", SPRAWL_PUSH_ALLOW="127.0.0.1")
    old.program = "level-9"
    old.start()
    new = nodes.start("new", old, SPRAWL_PUSH_ALLOW="127.0.0.1")
    until_both_replicate((new, old))
    push = {"url": f"{new.url}/hook"}
    options = {
        "fair": {"fair": True},
        "max_in_flight_per_key": {"fair": True, "order": "none", "max_in_flight_per_key": 2},
        "push.concurrency": {"push": push | {"concurrency": 64}},
    }
    defaults = {"fair": False, "max_in_flight_per_key": 0, "push": push | {"concurrency": 16}}
    assert _put(new, "existing", **defaults).status_code == 201
    for option, fields in options.items():
        for name in (option, "existing"):
            problem = _put(new, name, **fields).json()
            assert problem["code"] == "not_available"
            assert option in problem["detail"] and problem["detail"].endswith("to upgrade: old")

    assert old.stop() == 0
    old.program = "sprawl"
    old.start()
    until_both_replicate((new, old))
    for option, fields in options.items():
        until(lambda option=option, fields=fields: _put(new, option, **fields).is_success)
        call(old, "POST", f"subscriptions/{option}:pause")
    config = {name: ask(old, f"/v1/subscriptions/{name}")["config"] for name in options}
    assert config["fair"]["fair"] is True
    assert config["max_in_flight_per_key"]["max_in_flight_per_key"] == 2
    assert config["push.concurrency"]["push"]["concurrency"] == 64


def test_a_rate_per_key_is_rejected_until_the_upgrade_is_finalized(nodes):
    node = nodes.make("n0")
    node.program = "unfinalized"
    node.start()
    assert _put(node, "jobs", fair=True, max_rate_per_key=0).status_code == 201
    problem = _put(node, "jobs", fair=True, max_rate_per_key=2).json()
    assert problem["code"] == "not_available"
    assert problem["detail"].startswith("max_rate_per_key requires version 0.6.0")
