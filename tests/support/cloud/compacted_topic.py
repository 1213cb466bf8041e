"""A MinIO bucket for a compacted topic named ``state``."""

from dataclasses import replace

import pytest

from sprawl.cloud.store.bucket_reader import Bucket, choose_cluster
from sprawl.cloud.store.worker import open_store
from sprawl.cloud.tools.verify import verify
from sprawl.system.clock import SystemClock
from tests.support.api.tiers import post, tiers
from tests.support.cloud.servers import new_bucket
from tests.support.cloud.tier import settings_of
from tests.support.polling import until


class Cloud:
    def __init__(self, place):
        self._place = place
        self.settings = settings_of(place.url, place.bucket, place.access_key, place.secret_key)

    def bucket(self):
        store, clock = open_store(self._place), SystemClock()
        return Bucket(store, choose_cluster(store, clock, "", ""), clock)

    def sizes(self, prefix="data/"):
        return [info.size_bytes for info in self.bucket().objects(prefix)]

    def verify(self):
        return verify(self.bucket(), lambda key, why: pytest.fail(f"{key}: {why}"))


@pytest.fixture
def cloud(minio_place):
    return Cloud(replace(minio_place, bucket=new_bucket()))


def upload(*cluster):
    def is_uploaded(node):
        post(node, "/store/tiers", {"topic": "state", "tier": "cloud"})
        found = tiers(node)
        return found["memory"]["messages"] == found["disk"]["messages"] == 0

    for node in cluster:
        until(lambda node=node: is_uploaded(node))
