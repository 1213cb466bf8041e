"""The metric and the ``doctor`` check for certificate expiry, on a standalone node."""

import json
import re
import time

import httpx
import pytest

from tests.support.polling import until
from tests.support.programs.in_process_ctl import sprawlctl
from tests.support.security.tls import Authority, TlsNode

__all__ = ["sprawlctl"]  # fixtures


@pytest.mark.long
def test_expiry_is_reported_until_the_certificate_is_renewed(tmp_path, sprawlctl):
    (folder := tmp_path / "peer").mkdir()
    peer_ca = Authority(folder)
    peer_ca.issue("tls", age_days=31)
    node = TlsNode(tmp_path, SPRAWL_CLUSTER_TLS_DIR=folder, SPRAWL_CLUSTER_SECRET="s" * 32)

    def days_left(uses="server|peer"):
        text = httpx.get(f"http://127.0.0.1:{node._health_port}/metrics", timeout=60).text
        found = re.findall(rf'expiry_timestamp_seconds{{certificate="({uses})"}} (\S+)', text)
        return {use: round((float(end_s) - time.time()) / 86_400) for use, end_s in found}

    def doctor(check):
        done = sprawlctl("doctor", "-n", node.url, "--ca-file", str(node.ca.file), "-o", "json")
        (row,) = (row for row in json.loads(done.out) if row["check"] == check)
        return f"exit {done.status}, {row['status']}: {row['detail']}"

    with node:
        node.start()
        assert days_left() == {"server": 30, "peer": -1}
        assert days_left(r"\w+_ca").keys() == {"peer_ca"}
        assert doctor("certificate_expired").startswith("exit 1, critical")

        peer_ca.issue("tls")
        until(lambda: days_left() == {"server": 30, "peer": 30})
        assert doctor("certificates") == "exit 0, ok: the first expires in 30 days"

        node.ca.issue("server", age_days=29)
        until(lambda: days_left() == {"server": 1, "peer": 30})
        assert doctor("certificates").startswith("exit 0, warning: the first expires in 24 h; ")
