"""Generate the requests of consumers that have a rack."""

from tests.kafka.differential import record_requests


def fetch(choose, version):
    return record_requests.fetch(choose, version) | {"rack_id": choose.usually("a", "ü" * 300)}


GENERATORS = {fetch: 2}
"""The relative frequency of each generator, which is named after its API."""
