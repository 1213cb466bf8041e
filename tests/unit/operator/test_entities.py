"""Comparing a ``SprawlSubscription`` with the configuration that a node reports."""

import pytest

from sprawl.delivery.state.config import read_config
from sprawl.edge.request.subscription_patch import apply_patch
from sprawl.operator.entities import _matches, api_config, subscription_patch
from sprawl.operator.model import ReconcileError


def _resource(**fields):
    spec = {"cluster": "events", "topics": ["jobs"], "order": "none", **fields}
    return {"kind": "SprawlSubscription", "metadata": {"name": "jobs"}, "spec": spec}


def test_fair_delivery_options_drift_in_both_directions():
    resources = [_resource(), _resource(fair=True), _resource(fair=True, maxInFlightPerKey=2)]
    for applied in resources:
        live = read_config("jobs", api_config(applied["spec"])).document()
        assert [one for one in resources if _matches(one, live)] == [applied]
        is_default = applied is resources[0]
        assert _matches(_resource(fair=False, maxInFlightPerKey=0), live) is is_default


def test_a_limit_per_key_without_fair_is_an_invalid_spec():
    with pytest.raises(ReconcileError, match="set fair to true"):
        _matches(_resource(fair=False, maxInFlightPerKey=2), {})


def test_the_patch_resets_what_the_spec_omits():
    push = {"url": "https://example.com/hook"}
    resources = [
        _resource(),
        _resource(fair=True, maxAttempts=2, push=push),
        _resource(push=push | {"concurrency": 2, "headers": {"a": "b"}}),
    ]
    for before in resources:
        stored = read_config("jobs", api_config(before["spec"]))
        for after in resources:
            patched = read_config("jobs", apply_patch(stored, subscription_patch(after)))
            assert patched == read_config("jobs", api_config(after["spec"]))


@pytest.mark.parametrize(
    ("limit", "order"), [("maxRatePerKey", "key"), ("maxInFlightPerKey", None)]
)
def test_a_spec_without_an_order_requests_key_order_and_never_ends_it(limit, order):
    resource = _resource(**{limit: 2})
    del resource["spec"]["order"]
    assert subscription_patch(resource)["order"] == order


@pytest.mark.parametrize("default", [1_000, 20_000])
def test_either_default_of_max_in_flight_is_no_drift(default):
    live = read_config("jobs", api_config(_resource(maxInFlight=default)["spec"])).document()
    assert _matches(_resource(), live)
    assert not _matches(_resource(maxInFlight=7), live)
    assert not _matches(_resource(), live | {"max_in_flight": 7})


def test_a_topic_setting_that_the_node_omits_has_its_default():
    def topic(**spec):
        return {"kind": "SprawlTopic", "spec": spec}

    default = {"partitions": 1, "retention": {"age_s": 0}}
    assert _matches(topic(timeBasis="append", retention={"acknowledged": False}), default)
    assert not _matches(topic(timeBasis="record"), default)
    assert not _matches(topic(timeBasis="append"), default | {"time_basis": "record"})
    assert not _matches(topic(retention={"ageSeconds": 5}), default)
