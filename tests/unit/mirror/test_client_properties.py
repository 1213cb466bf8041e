"""Java's and librdkafka's client properties become a librdkafka configuration."""

import subprocess
from pathlib import Path

import pytest

from sprawl.errors import InvalidRequest
from sprawl.mirror.client_properties import load_client_config
from sprawl.mirror.consumer import create_consumer
from tests.support.kafka.apache import java_command
from tests.support.security.key_stores import PASSWORD, create_java_stores
from tests.support.security.tls import Authority

JAVA = r"""
# A comment does not continue. \
bootstrap.servers = SASL_SSL://a:9093, SASL_SSL://b\:9093
security.protocol: SASL_SSL
sasl.mechanism PLAIN
sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \
    username='zo\u00eb' \
    password="é x=\\"1\\";\\\\";
ssl.endpoint.identification.algorithm=
ssl.enabled.protocols=TLSv1.3
group.id=billing
isolation.level=read_uncommitted
key.serializer=org.apache.kafka.common.serialization.StringSerializer
"""


@pytest.fixture
def load(tmp_path):
    def load(text, encoding="utf-8"):
        (path := tmp_path / "client.properties").write_bytes(text.encode(encoding))
        return load_client_config(("a:1, [::1]:2", str(path)))

    return load


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("line_end", ["\n", " \r\n"])
def test_java_properties(load, encoding, line_end):
    assert load(JAVA.replace("\n", line_end), encoding) == {
        "bootstrap.servers": "a:9093,b:9093",
        "security.protocol": "SASL_SSL",
        "sasl.mechanism": "PLAIN",
        "sasl.username": "zoë",
        "sasl.password": 'é x="1";\\',
        "ssl.endpoint.identification.algorithm": "none",
    }


@pytest.mark.parametrize("encoding", ["utf-16", "latin-1"])
def test_other_encodings_are_rejected(load, encoding):
    with pytest.raises(InvalidRequest, match="save it as UTF-8"):
        load(JAVA, encoding)


def test_librdkafka_passwords_have_no_escapes(load):
    assert load("sasl.password=a\\u\\n#=\\\nsasl.mechanisms=PLAIN") == {
        "bootstrap.servers": "a:1,[::1]:2",
        "sasl.password": "a\\u\\n#=\\",
        "sasl.mechanism": "PLAIN",
    }


def test_oauth_client_credentials(load):
    config = load(
        "sasl.oauthbearer.token.endpoint.url=https://login.example/token\n"
        'sasl.jaas.config=a.OAuthBearerLoginModule required clientId=app extension_pool="p";'
    )
    names = ("method", "client.id", "extensions")
    assert [config[f"sasl.oauthbearer.{name}"] for name in names] == ["oidc", "app", "pool=p"]


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("bootstrap.servers=", "lack bootstrap.servers"),
        ("sasl.jaas.config=a.IAMLoginModule required key=hunter2;", "uses IAMLoginModule"),
        ("sasl.jaas.config=password=hunter2", "does not start with a login module"),
        ("ssl.truststore.location=missing.jks", "cannot read ssl.truststore.location missing.jks"),
        (r"ssl.key.password=\uhunter2", "without four hex digits"),
        ("ssl.keystore.key=hunter2", "not JKS, PKCS12 or PEM"),
        ("ssl.engine.factory.class=com.example.Engine", "names a Java class"),
        ("fetch.max.wait.ms=1s", "'1s' is not a number of milliseconds"),
        (
            "config.providers=env, file\nssl.key.password=${file:hunter2:key}",
            "ssl.key.password uses a config provider",
        ),
        (
            "sasl.mechanism=OAUTHBEARER\nsasl.oauthbearer.assertion.file=hunter2",
            "log in with a client id and secret",
        ),
    ],
)
def test_errors_name_the_cause_but_no_secret(load, text, cause):
    with pytest.raises(InvalidRequest, match=cause) as raised:
        load(text)
    assert "hunter2" not in raised.value.detail


@pytest.mark.parametrize(
    "text",
    [
        "sasl.oauthbearer.expected.audience=kafka",
        "ssl.engine.factory.class=org.apache.kafka.common.security.ssl.DefaultSslEngineFactory",
        "client.dns.lookup=default",
        "sasl.kerberos.kinit.cmd=/usr/bin/kinit",
        "config.providers=env\ngroup.id=${env:GROUP}",
    ],
)
def test_properties_without_an_effect_on_the_mirror_are_ignored(load, text):
    assert load(text).keys() == {"bootstrap.servers"}


def test_oauth_properties_override_the_login_module(load):
    config = load(
        "sasl.oauthbearer.client.credentials.client.id=app\n"
        "sasl.jaas.config=a.OAuthBearerLoginModule required clientId=old clientSecret=s;"
    )
    assert [config[f"sasl.oauthbearer.client.{name}"] for name in ("id", "secret")] == ["app", "s"]


@pytest.mark.long
@pytest.mark.needs("java", "apache-kafka")
def test_librdkafka_rejects_no_property_of_the_java_clients(load):
    command = java_command(str(Path(__file__).with_name("ClientProperties.java")))
    lines = subprocess.check_output(command, text=True, timeout=180).splitlines()
    assert len(lines) > 100
    rejected = set()
    for line in lines:
        try:
            config = load(line)
        except InvalidRequest:
            rejected.add(line.partition("=")[0])
        else:
            create_consumer(config | {"bootstrap.servers": ""}, 1).close()
    # The value "1" is not a login module, a class, a file or a certificate.
    assert rejected == {
        *("sasl.jaas.config", "ssl.engine.factory.class"),
        *("ssl.truststore.location", "ssl.truststore.certificates"),
        *("ssl.keystore.location", "ssl.keystore.key", "ssl.keystore.certificate.chain"),
    }


def pem_values(config):
    return [config[f"ssl.{name}.pem"] for name in ("ca", "certificate", "key")]


def test_inline_pem(tmp_path, load):
    ca = Authority(tmp_path)
    texts = [path.read_text() for path in (ca.file, *ca.issue("client"))]
    names = ("truststore.certificates", "keystore.certificate.chain", "keystore.key")
    lines = [f"ssl.{n}={text}".replace("\n", " \\\n") for n, text in zip(names, texts, strict=True)]
    assert pem_values(load("\n".join(lines))) == texts


@pytest.mark.long
@pytest.mark.needs("java")
@pytest.mark.parametrize("store_type", ["JKS", "PKCS12"])
def test_stores_from_keytool(tmp_path, load, store_type):
    ca = Authority(tmp_path)
    cert, key = ca.issue("client")
    stores = create_java_stores(ca, cert, key, store_type)
    text = "".join(f"{name}={value}\n" for name, value in stores.items())
    assert pem_values(load(text)) == [path.read_text() for path in (ca.file, cert, key)]
    with pytest.raises(InvalidRequest, match="password is wrong"):
        load(text.replace(PASSWORD, "other"))
    path = stores["ssl.keystore.location"]
    path.write_bytes(path.read_bytes()[:300])
    with pytest.raises(InvalidRequest, match="cannot open"):
        load(text)
