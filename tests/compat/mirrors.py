"""Write and check the mirror topics of 0.5.0: a promoted one, and one that is still being copied."""

import httpx

from tests.compat.cases import call, read
from tests.compat.deployment import assert_matches
from tests.support.api.calls import retry_unavailable
from tests.support.api.imports import IMPORT, SOURCE, import_body, record

_PROMOTED, _COPYING = "mirror.promoted", "mirror.copying"
# The source has gaps before, between and after its records.
_START, _OFFSETS, _END = 100, (105, 106, 110, 400), 500
_GROUP, _COMMITTED = "/v1/consumer-groups/mirrored", 110


def _import(node, topic, body):
    path = f"/v1/topics/{topic}/messages?partition=0"
    return call(node, "POST", path, content=body, headers=IMPORT)


def _error_code(node, topic, **options):
    url = f"{node.url}/v1/topics/{topic}/messages?partition=0"
    return retry_unavailable(lambda: httpx.post(url, timeout=60, **options)).json()["code"]


def _publish(node, topic):
    return call(node, "POST", f"/v1/topics/{topic}/messages", content="local")["offset"]


def write(node):
    """Store the topics and return what the checks expect."""
    topics = (_PROMOTED, _COPYING)
    for topic in topics:
        call(node, "PUT", f"/v1/topics/{topic}", {"mirror": SOURCE | {"topic_id": topic}})
        _import(node, topic, import_body(0, list(map(record, _OFFSETS)), _END, _START))
    offsets = [{"topic": _PROMOTED, "partition": 0, "offset": _COMMITTED}]
    call(node, "PUT", f"{_GROUP}/mirror-offsets", {"offsets": offsets})
    call(node, "POST", f"/v1/topics/{_PROMOTED}:promote")
    assert _publish(node, _PROMOTED) == _END
    return {
        "messages": {topic: read(node, topic)[0] for topic in topics},
        "configs": {topic: call(node, "GET", f"/v1/topics/{topic}")["config"] for topic in topics},
    }


def check_messages(node, expected):
    """Check the offsets, the settings, and which kind of write each topic rejects."""
    for topic, messages in expected["messages"].items():
        assert_matches(read(node, topic, allow_gaps=True)[0], messages, topic)
        config = call(node, "GET", f"/v1/topics/{topic}")["config"]
        # The number of replicas follows the size of the cluster, which a restore changes.
        assert_matches(config, expected["configs"][topic] | {"replicas": config["replicas"]}, topic)
    (partition,) = call(node, "GET", _GROUP)["partitions"]
    assert partition["committed_offset"] == _COMMITTED
    body = import_body(_END + 1, [record(_END + 1)])
    assert _error_code(node, _PROMOTED, content=body, headers=IMPORT) == "not_mirror"
    assert _error_code(node, _COPYING, content="local") == "mirror_read_only"


def check_writes_continue(node, *, is_restored=False):
    """Check that both topics continue at their end offsets, and that their gaps are no loss.

    After a restore, a promoted topic skips offsets like any other, also if it is promoted later.
    """
    offset = _publish(node, _PROMOTED)
    assert offset > _END + (1 << 24) if is_restored else offset == _END + 1
    _import(node, _COPYING, import_body(_END, [record(_END + 7)]))
    call(node, "POST", f"/v1/topics/{_COPYING}:promote")
    later = _publish(node, _COPYING)
    assert later > _END + (1 << 24) if is_restored else later == _END + 8
    for topic, added in ((_PROMOTED, (_END, offset)), (_COPYING, (_END + 7, later))):
        assert [one["offset"] for one in read(node, topic)[0]] == [*_OFFSETS, *added]
