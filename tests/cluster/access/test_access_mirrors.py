"""Only a caller that manages a mirror topic can act as its copier."""

import pytest

from tests.support.api.imports import IMPORT, SOURCE, import_body, record
from tests.support.polling import until

pytestmark = pytest.mark.long


@pytest.mark.parametrize("secured", [1, 3], ids=["one-node", "three-nodes"], indirect=True)
def test_a_copier_needs_the_manage_right(secured):
    topic = "orders.copy"
    secured.ok("manager", "PUT", f"/v1/topics/{topic}", json={"mirror": SOURCE})

    def statuses(role, node, offset):
        records = {"content": import_body(offset, [record(offset)]), "headers": IMPORT}
        offsets = {"offsets": [{"topic": topic, "partition": 0, "offset": 0}]}
        return [
            secured.call(role, method, f"/v1/{path}", node, **body).status_code
            for method, path, body in (
                ("POST", f"topics/{topic}/messages?partition=0", records),
                ("POST", "mirrors:report", {"json": {"topics": [{"topic": topic}]}}),
                ("PUT", "consumer-groups/copied/mirror-offsets", {"json": offsets}),
            )
        ]

    for offset, node in enumerate(secured.nodes):
        assert statuses("app", node, offset) == [403, 403, 403]
        assert statuses("manager", node, offset) == [403, 200, 403]
        assert statuses("copier", node, offset) == [200, 200, 200]
    # The coordinator lists the mirrors, and may learn of a new topic later than its leader.
    until(lambda: len(secured.ok("observer", "GET", "/v1/mirrors")["mirrors"]) == 1)
    assert secured.ok("outsider", "GET", "/v1/mirrors")["mirrors"] == []
    for role, status in (("app", 403), ("manager", 200)):
        response = secured.call(role, "POST", "/v1/mirrors:forget", json={"topic": topic})
        assert response.status_code == status
    secured.ok("manager", "DELETE", f"/v1/topics/{topic}")
    secured.ok("admin", "DELETE", "/v1/consumer-groups/copied")
