"""The plain health port of a node that serves TLS."""

import httpx

from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.support.polling import until
from tests.support.security.tls import TlsNode


def plain_metrics_url(https):
    return f"http://127.0.0.1:{https.get('/status').json()['health_port']}/metrics"


def test_names_are_hidden_if_the_node_requires_a_client_certificate(tmp_path):
    with TlsNode(tmp_path, SPRAWL_TLS_CLIENT_CA=tmp_path / "ca.crt") as node:
        node.start()
        context = node.ca.context()
        context.load_cert_chain(*node.ca.issue("app"))
        with httpx.Client(base_url=node.url, verify=context, timeout=60) as https:
            https.put("/v1/subscriptions/payroll", json={"topics": ["payroll"]}).raise_for_status()
            https.post("/v1/topics/payroll/messages", content="x").raise_for_status()
            until(lambda: "payroll" in https.get("/metrics").text)
            for accept in ("application/json", "text/plain"):
                plain = https.get(plain_metrics_url(https), headers={"Accept": accept})
                assert (plain.status_code, "payroll" in plain.text) == (200, False)


def test_an_unencrypted_token_is_reported_once(tmp_path):
    token = create_token(tmp_path / "auth", Principal("prometheus", monitor=True))
    headers = {"Authorization": f"Bearer {token}", "Connection": "close"}
    with TlsNode(tmp_path, SPRAWL_AUTH_FILE=tmp_path / "auth") as node:
        node.start()
        with node.http(headers=headers) as https:
            url = plain_metrics_url(https)
            assert "sent unencrypted" not in node.log.read_text()
            assert [https.get(url).status_code for _ in range(2)] == [200, 200]
        until(lambda: "sent unencrypted" in node.log.read_text())
    assert node.log.read_text().count("'prometheus' was sent unencrypted") == 1
    assert token not in node.log.read_text()
