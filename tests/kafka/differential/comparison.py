"""Generate a sequence of requests, and compare the responses of two brokers."""

from tests.kafka.differential import (
    group_requests,
    large_requests,
    rack_requests,
    record_requests,
    topic_requests,
)
from tests.kafka.differential.known_differences import Difference, find_known, is_position_reset
from tests.kafka.differential.request_model import API_KEYS, Request

_GENERATORS = topic_requests.GENERATORS | record_requests.GENERATORS | group_requests.GENERATORS
_GENERATORS |= rack_requests.GENERATORS
_GENERATORS |= large_requests.GENERATORS


class StatesDiverged(Exception):
    """A known difference has left the brokers in different states, which ends the sequence."""


def random_requests(choose, sessions, count):
    """Yield requests, each in a random version that all brokers support."""
    supported = [session.versions() for session in sessions]
    yield Request("create_topics", 7, topic_requests.valid_topics(choose))
    for generate in choose.choices(list(_GENERATORS), list(_GENERATORS.values()), k=count):
        key = API_KEYS[generate.__name__]
        version = choose.choice(sorted(set.intersection(*(one[key] for one in supported))))
        yield Request(generate.__name__, version, generate(choose, version))


def compare(request, kafka, sprawl, prefix):
    """Send a request in both sessions, and return the differences that are not known.

    A listing is compared only for the names that start with ``prefix``. Raises StatesDiverged.
    """
    expected, actual = kafka.send(request), sprawl.send(request)
    if is_position_reset(request, expected, actual, kafka):
        actual = sprawl.send(request)
    paths = sorted(expected.keys() | actual.keys())
    if request.api == "list_groups" or (
        request.api == "metadata" and request.fields["topics"] is None
    ):
        paths = [path for path in paths if "[" not in path or f"[{prefix}" in path]
    values = (
        Difference(request, path, expected.get(path), actual.get(path), expected, kafka)
        for path in paths
    )
    found = [(one, find_known(one)) for one in values if one.kafka != one.sprawl]
    unknown = [one for one, known in found if known is None]
    if not unknown and any(known.changes_state for _, known in found):
        raise StatesDiverged
    return unknown
