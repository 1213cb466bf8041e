"""``tier compact`` on a MinIO bucket that keeps the versions of deleted objects."""

from contextlib import closing
from unittest.mock import patch

import pytest
from minio import Minio
from minio.versioningconfig import VersioningConfig

from sprawl.cloud.store.objects import Deadline
from sprawl.cloud.store.worker import open_store
from sprawl.errors import StoreRefused
from sprawl.system.clock import SystemClock
from tests.support.api.backups import move_to, sprawlctl
from tests.support.api.calls import call, store
from tests.support.cloud import servers


@pytest.mark.long
@pytest.mark.needs("minio")
def test_tier_compact_warns_that_erased_payloads_remain(nodes, tmp_path):
    with servers.minio(tmp_path / "minio") as place, closing(open_store(place)) as objects:
        keys = {"access_key": place.access_key, "secret_key": place.secret_key}
        client = Minio(endpoint=place.host, secure=False, **keys)
        node = nodes.start(
            "node",
            SPRAWL_STORAGE_CLOUD_ENABLED="true",
            SPRAWL_S3_ENDPOINT=place.url,
            SPRAWL_S3_BUCKET=place.bucket,
            SPRAWL_S3_ACCESS_KEY=place.access_key,
            SPRAWL_S3_SECRET_KEY=place.secret_key,
        )
        for status in (None, "Enabled", "Suspended"):
            if status:
                client.set_bucket_versioning(
                    bucket_name=place.bucket, config=VersioningConfig(status)
                )
            store(node, "t", "secret")
            move_to("cloud", node, "t")
            call(node, "POST", "topics/t:purge")
            done = sprawlctl("tier", "compact", "-n", node.url, "-o", "json")
            assert ("is versioned, so erased payloads remain" in done.stderr) == bool(status)
            assert ("erased payloads" in done.stdout) == bool(status)

            deadline = Deadline(SystemClock(), 60)
            objects.put("recent", b"x", deadline)
            with patch.object(Minio, "get_bucket_versioning", side_effect=StoreRefused("denied")):
                assert objects.keeps_versions("recent", deadline) == (status == "Enabled")
