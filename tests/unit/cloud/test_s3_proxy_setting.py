"""The object store and STS are reached through the configured proxy, here Tinyproxy."""

import random
import socket
import ssl
import subprocess
from contextlib import closing

import pytest

from sprawl.cloud.store.proxy import Proxy, parse_proxy
from sprawl.cloud.store.s3 import S3Store
from sprawl.errors import SettingsError, SprawlError
from sprawl.system.clock import SystemClock
from tests.support.cloud.credentials_server import credentials_server, restricted_credentials
from tests.support.cloud.servers import new_bucket
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until
from tests.support.ports import free_port
from tests.support.security.tls import Authority
from tests.unit.cloud.locations import place_of
from tests.unit.cloud.stores import soon


@pytest.mark.parametrize("text", ["proxy:3128", " HTTP://proxy:3128/\r\n"])
def test_a_proxy_is_accepted_as_typed(text):
    assert parse_proxy(text) == Proxy("http://proxy:3128")


def test_a_password_may_be_encoded_or_not():
    assert parse_proxy("http://me:p%40s/@s@proxy") == Proxy("http://proxy", "me:p@s/@s")


@pytest.mark.parametrize("text", ["socks5://a:s3cr3t@b", "http://a:s3cr3t", "a:s3cr3t@b/path"])
def test_an_invalid_proxy_is_not_quoted(text):
    with pytest.raises(SettingsError, match="expected http://") as caught:
        parse_proxy(text)
    assert "s3cr3t" not in str(caught.value)


@pytest.fixture
def proxy(tmp_path):
    """Yield the proxy's URL and its log."""
    port, config, log = free_port(), tmp_path / "proxy.conf", tmp_path / "proxy.log"
    config.write_text(f'Listen 127.0.0.1\nPort {port}\nLogFile "{log}"\nBasicAuth me s3cr3t\n')

    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(["tinyproxy", "-d", "-c", config]) as process:
        try:
            until(is_listening)
            yield f"http://me:s3cr3t@127.0.0.1:{port}", log
        finally:
            process.kill()


def open_store(endpoint, **variables):
    place = place_of(endpoint, **variables)
    return closing(S3Store(place, clock=SystemClock(), rng=random.Random(7)))


@pytest.mark.long
@pytest.mark.needs("minio")
@pytest.mark.needs("tinyproxy")
class TestThroughTinyproxy:
    @pytest.mark.parametrize(("platform", "is_proxied"), [("oidc", True), ("ec2", False)])
    def test_only_the_metadata_service_is_contacted_directly(
        self, minio_place, proxy, tmp_path, monkeypatch, platform, is_proxied
    ):
        authority, context = Authority(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*authority.issue("sts"))
        monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
        (url, log), bucket = proxy, new_bucket()
        keys = restricted_credentials(minio_place, bucket)
        with credentials_server(keys, tmp_path, context) as server:
            variables = server.variables(platform) | {"SPRAWL_S3_BUCKET": bucket}
            with open_store(minio_place.url, SPRAWL_S3_PROXY=url, **variables) as store:
                store.put("sprawl/a", b"data" * 500_000, soon(), create_only=True)
                assert store.get("sprawl/a", soon()) == b"data" * 500_000
        assert f"PUT {minio_place.url}/{bucket}/sprawl/a" in log.read_text()
        assert (f"CONNECT {server.url.removeprefix('https://')}" in log.read_text()) == is_proxied

    @pytest.mark.parametrize("scheme", ["http", "https"])
    def test_a_rejected_password_names_the_proxy(self, minio_place, proxy, scheme):
        keys = {"MINIO_ACCESS_KEY": "access", "MINIO_SECRET_KEY": "secret"}
        url = proxy[0].replace("s3cr3t", "wrong")
        with (
            open_store(f"{scheme}://{minio_place.host}", SPRAWL_S3_PROXY=url, **keys) as store,
            pytest.raises(SprawlError, match=r"through the proxy http://127.* 40[17]"),
        ):
            store.prepare(soon(2))

    def test_a_node_uses_the_proxy_and_hides_its_password(self, minio_place, proxy, tmp_path):
        settings = {
            "SPRAWL_STORAGE_TYPE": "s3",
            "SPRAWL_S3_ENDPOINT": minio_place.url,
            "SPRAWL_S3_ACCESS_KEY": minio_place.access_key,
            "SPRAWL_S3_SECRET_KEY": minio_place.secret_key,
            "SPRAWL_S3_BUCKET": new_bucket(),
            "SPRAWL_S3_PROXY": proxy[0],
        }
        with NodeProcess(tmp_path / "data", tmp_path / "node.log", settings) as node:
            node.start()
            until(lambda: f"PUT {minio_place.url}" in proxy[1].read_text())
        assert "s3cr3t" not in node.log.read_text()
