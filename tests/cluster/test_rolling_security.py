"""Rolling restarts turn on the cluster secret, peer TLS and client authentication."""

import httpx
import pytest

from tests.support.api.calls import ask, retry_unavailable
from tests.support.nodes.sharded import start_sharded, until_settled
from tests.support.polling import until
from tests.support.programs.push_receiver import Authority
from tests.support.security.users import Admin


@pytest.mark.long
def test_an_open_cluster_is_secured_while_every_node_serves(nodes, tmp_path):
    cluster, admin, sent = start_sharded(nodes, 4), Admin(tmp_path), []
    Authority(tmp_path).equip(tmp_path / "tls", "node")
    headers = {"Authorization": f"Bearer {admin.token}"}
    secured = {"SPRAWL_CLUSTER_SECRET": "s" * 32, "SPRAWL_CLUSTER_TLS_DIR": str(tmp_path / "tls")}

    def publish_through(node):
        for partition in range(8):
            sent.append(payload := str(len(sent)))
            options = {"content": payload, "headers": headers | {"Idempotency-Key": payload}}
            url = f"{node.url}/v1/topics/t/messages?partition={partition}"
            response = retry_unavailable(lambda u=url, o=options: httpx.post(u, timeout=60, **o))
            assert response.is_success, response.text

    httpx.put(f"{cluster[0].url}/v1/topics/t", json={"partitions": 8}).raise_for_status()
    for mode in ("allow", "prefer", "require"):
        for node in cluster:
            assert node.stop() == 0
            node.settings.update(
                secured, SPRAWL_CLUSTER_SECRET_MODE=mode, SPRAWL_CLUSTER_TLS_MODE=mode
            )
            if mode == "require":
                node.settings["SPRAWL_AUTH_FILE"] = str(admin.file)
            node.start()
            if node is cluster[1]:
                # Half of the nodes have the new mode, and lead half of the slots.
                until_settled(cluster, headers)
            for other in cluster:
                publish_through(other)

    def stored():
        page = ask(cluster[0], "/v1/topics/t/messages?from=earliest&limit=1000", headers=headers)
        return sorted(message["payload"] for message in page["messages"])

    until(lambda: stored() == sorted(sent))
    for node in cluster:
        assert httpx.get(f"{node.url}/v1/topics", timeout=60).status_code == 401
        assert " rejected" not in node.log.read_text()
    plain = nodes.make("plain", cluster[0], SPRAWL_CLUSTER_SECRET="s" * 32)
    plain.start("/health")
    until(lambda: "this node needs one, too" in plain.log.read_text())
