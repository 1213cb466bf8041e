"""The copier logs in to Apache Kafka with tickets from a real KDC."""

import asyncio
import os
import subprocess
from contextlib import closing

import pytest

from sprawl.errors import SprawlError
from sprawl.mirror.client_properties import load_client_config
from sprawl.mirror.kafka_cluster import KafkaCluster
from sprawl.mirror.selection import Selection
from tests.kafka.mirror.clusters import Side
from tests.support.kafka.apache import QUICK_JVM, apache_kafka
from tests.support.ports import free_ports

pytestmark = [pytest.mark.long, pytest.mark.needs("apache-kafka", "kerberos")]

REALM = "SPRAWL.TEST"
LOGIN = "com.sun.security.auth.module.Krb5LoginModule required useKeyTab=true storeKey=true"


@pytest.fixture(scope="module")
def realm(tmp_path_factory):
    """Run a KDC, and yield the directory with its keytabs."""
    directory, (port,) = tmp_path_factory.mktemp("kerberos"), free_ports(1)
    (directory / "krb5.conf").write_text(
        f"[libdefaults]\ndefault_realm = {REALM}\nudp_preference_limit = 1\nrdns = false\n"
        'dns_canonicalize_hostname = false\ndns_lookup_kdc = false\nqualify_shortname = ""\n'
        f"[realms]\n{REALM} = {{\nkdc = 127.0.0.1:{port}\n"
        f"kdc_listen = 127.0.0.1:{port}\nkdc_tcp_listen = 127.0.0.1:{port}\n"
        f"database_name = {directory}/principals\nkey_stash_file = {directory}/stash\n}}\n"
    )
    with pytest.MonkeyPatch.context() as patch:
        for name in ("KRB5_CONFIG", "KRB5_KDC_PROFILE"):
            patch.setenv(name, str(directory / "krb5.conf"))
        patch.setenv("KRB5CCNAME", str(directory / "tickets"))
        subprocess.run(["kdb5_util", "create", "-s", "-P", "master"], check=True)
        for name, principal in (("broker", "kafka/localhost"), ("copier", "copier")):
            for command in ("addprinc -randkey", f"ktadd -k {directory}/{name}.keytab"):
                subprocess.run(["kadmin.local", "-q", f"{command} {principal}"], check=True)
        with subprocess.Popen(["krb5kdc", "-n"]) as kdc:
            try:
                yield directory
            finally:
                kdc.kill()


@pytest.fixture(scope="module")
def address(realm):
    plain, secured, controller = free_ports(3)
    settings = {
        "listeners": f"PLAINTEXT://127.0.0.1:{plain},SASL_PLAINTEXT://localhost:{secured},"
        f"CONTROLLER://127.0.0.1:{controller}",
        "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT,"
        "CONTROLLER:PLAINTEXT",
        "controller.quorum.voters": f"1@127.0.0.1:{controller}",
        "sasl.kerberos.service.name": "kafka",
        "listener.name.sasl_plaintext.gssapi.sasl.jaas.config": f'{LOGIN} keyTab="{realm}/broker.keytab" '
        f'principal="kafka/localhost@{REALM}";',
    }
    jvm = (*QUICK_JVM, f"-Djava.security.krb5.conf={os.environ['KRB5_CONFIG']}")
    with apache_kafka(realm / "kafka", settings, jvm, port=plain):
        Side(f"127.0.0.1:{plain}").create("orders")
        yield f"localhost:{secured}"


def list_topics(realm, address, keytab):
    path = realm / "client.properties"
    path.write_text(
        f"bootstrap.servers={address}\nsecurity.protocol=SASL_PLAINTEXT\n"
        "sasl.kerberos.service.name=kafka\n"
        + (f'sasl.jaas.config={LOGIN} keyTab="{realm}/{keytab}" principal="copier";' * bool(keytab))
    )

    async def request():
        with closing(KafkaCluster(load_client_config((str(path),)))) as cluster:
            return [topic.name for topic in await cluster.list_topics(Selection())]

    return asyncio.run(request())


def test_a_keytab_logs_in(realm, address):
    assert list_topics(realm, address, "copier.keytab") == ["orders"]


def test_the_ticket_cache_is_used_without_a_keytab(realm, address):
    with pytest.raises(SprawlError, match="Kerberos login failed: No Kerberos credentials"):
        list_topics(realm, address, None)
    subprocess.run(["kinit", "-k", "-t", realm / "copier.keytab", "copier"], check=True)
    assert list_topics(realm, address, None) == ["orders"]
