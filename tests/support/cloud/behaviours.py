"""The ways in which real object stores differ from MinIO, as modes of a proxy in front of it.

Add a row to ``BEHAVIOURS`` for each difference that is found. The tests that take ``OTHER_STORES``
then run in that mode too.
"""

import contextlib
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from sprawl.cloud.store.location import StoreLocation
from tests.support.cloud import s3_proxy
from tests.support.cloud.s3_proxy import Exchange, Fault, Rule, S3Proxy, page, status
from tests.support.cloud.servers import through

_OBJECT = r"/[^/?]+/[^?]+"
_GOOGLE_LIFECYCLE = (
    b"<LifecycleConfiguration><Rule><Action><Delete/></Action>"
    b"<Condition><Age>30</Age></Condition></Rule></LifecycleConfiguration>"
)


class Behaviour(NamedTuple):
    """A change to the requests that match ``method`` and ``path``, and where it occurs."""

    stores: str
    fault: Fault
    method: str = "PUT"
    path: str = _OBJECT
    has_atomic_create: bool = True


def _replace_response(code: int, replacement: Fault, header: bytes = b"") -> Fault:
    """Apply ``replacement`` if the server responds with ``code`` to a request with ``header``."""

    async def respond(exchange: Exchange) -> None:
        head, body = await exchange.forward()
        if int(head.split()[1]) == code and header in exchange.head.lower():
            await replacement(exchange)
        else:
            exchange.writer.write(head + body)

    return respond


def _on_wrong_crc32c(replacement: Fault) -> Fault:
    return _replace_response(400, replacement, b"x-amz-checksum-crc32c:")


# SeaweedFS runs as itself. It sorts each folder separately, skips a folder whose name is a
# listing's start, and responds with 400 to a copy of a missing object.
BEHAVIOURS = {
    "bare-etags": Behaviour("Ceph, DigitalOcean Spaces", s3_proxy.only_bare_etags_match),
    "conditions-ignored": Behaviour(
        "Google Cloud Storage", s3_proxy.condition_ignored, has_atomic_create=False
    ),
    "conditions-rejected": Behaviour(
        "Stores without conditional writes",
        s3_proxy.condition_not_implemented,
        has_atomic_create=False,
    ),
    "checksum-500": Behaviour(
        "Early releases of RustFS", _on_wrong_crc32c(status(500, "InternalError"))
    ),
    "checksum-ignored": Behaviour("Stores without CRC-32C", _on_wrong_crc32c(s3_proxy.forgotten)),
    "missing-is-403": Behaviour(
        "Amazon S3, if the key may list only a prefix",
        _replace_response(404, status(403, "AccessDenied")),
        "GET|HEAD",
    ),
    "google-lifecycle": Behaviour(
        "Google Cloud Storage",
        page(200, "application/xml", _GOOGLE_LIFECYCLE),
        "GET",
        r".*\?lifecycle=?",
    ),
}
OTHER_STORES = [
    pytest.param("seaweedfs", marks=[pytest.mark.long, pytest.mark.needs("seaweedfs")]),
    *(
        pytest.param(one, marks=[pytest.mark.long, pytest.mark.needs("minio")])
        for one in BEHAVIOURS
    ),
]


@contextlib.contextmanager
def server_of(kind: str, request: pytest.FixtureRequest) -> Iterator[StoreLocation]:
    """Provide the server of the fixture ``KIND_place``, or MinIO with the behaviour ``kind``."""
    if (behaviour := BEHAVIOURS.get(kind)) is None:
        yield request.getfixturevalue(f"{kind}_place")
        return
    place: StoreLocation = request.getfixturevalue("minio_place")
    host, port = place.host.rsplit(":", 1)
    with S3Proxy(host, int(port)) as proxy:
        proxy.add(Rule(behaviour.fault, behaviour.method, behaviour.path, count=None))
        yield through(place, proxy.endpoint)
