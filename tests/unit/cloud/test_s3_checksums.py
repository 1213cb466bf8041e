"""The checksum headers of an upload. These tests open no connection."""

import base64
import hashlib
import random
from unittest.mock import Mock

import pytest
from urllib3 import HTTPResponse, PoolManager

from sprawl.cloud.store import s3_client
from sprawl.limits import STORE_CHUNK_BYTES


@pytest.mark.parametrize("buffer_type", [bytes, memoryview])
@pytest.mark.parametrize(
    ("size", "chunks"), [(0, 0), (1, 1), (STORE_CHUNK_BYTES, 1), (2 * STORE_CHUNK_BYTES + 1, 3)]
)
def test_https_upload_has_a_signed_content_md5(monkeypatch, buffer_type, size, chunks):
    monkeypatch.setattr(s3_client, "yield_point", Mock())
    monkeypatch.setattr("minio.api.md5sum_hash", lambda _: pytest.fail("hashed the body again"))
    pool = Mock(spec=PoolManager)
    pool.urlopen.return_value = HTTPResponse(status=200)
    client = s3_client.S3Client("s3.test", "key", "secret", region="us-east-1", http_client=pool)
    data = random.Random(size).randbytes(size)

    client.put_buffer("messages", "a", buffer_type(data))

    headers = pool.urlopen.call_args.kwargs["headers"]
    digest = hashlib.md5(data, usedforsecurity=False).digest()
    assert headers["Content-MD5"] == base64.b64encode(digest).decode()
    assert "content-md5" in headers["Authorization"]
    assert headers["x-amz-content-sha256"] == "UNSIGNED-PAYLOAD"
    assert s3_client.yield_point.call_count == chunks
