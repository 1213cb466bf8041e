"""The syntax of the Kafka listener settings, and the security that each combination gives."""

from itertools import product

import pytest

from sprawl.errors import SettingsError
from sprawl.node.network.tls import kafka_exposure_warning
from sprawl.node.process.group_settings import GroupMember, check_group, process_settings
from sprawl.settings.kafka_listeners import KafkaListener, kafka_listeners
from sprawl.settings.sources import load, parse_flags

TLS, AUTH, CLIENT_CA = "-tlsCert=c -tlsKey=k", "-authFile=a", "-tlsClientCA=ca"


def parse(flags):
    return load(parse_flags(flags.split()), {}).settings


def test_a_listener_has_the_address_and_security_of_the_http_port_by_default():
    settings = parse(
        f"{TLS} {AUTH} -httpAddr=127.0.0.1 -kafkaPort=1 -kafkaAdvertiseAddr=first "
        "-kafkaListeners=a://:2,SASL_PLAINTEXT://[::1]:3 -kafkaAdvertisedListeners=A://second:20"
    )
    assert kafka_listeners(settings) == [
        KafkaListener("", "127.0.0.1", 1, "first", "SASL_SSL"),
        KafkaListener("A", "127.0.0.1", 2, "second:20", "SASL_SSL"),
        KafkaListener("SASL_PLAINTEXT", "::1", 3, "", "SASL_PLAINTEXT"),
    ]


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ("-kafkaListeners=:2", "':2' is not NAME://"),
        ("-kafkaListeners=B://host", "is not NAME://"),
        ("-kafkaListeners=B://:0", "port 0 is not between"),
        ("-kafkaListeners=B://a/b:2", "is not a host name"),
        ("-kafkaListeners=a://:2", "A is given more than once"),
        ("-kafkaAdvertisedListeners=A://0.0.0.0:1", "not an address that clients can connect to"),
        ("-kafkaAdvertisedListeners=B://host", "B is not in -kafkaListeners"),
        ("-kafkaListenerProtocols=B:SSL", "B is not in -kafkaListeners"),
        ("-kafkaListenerProtocols=A:TLS", "is not NAME:PROTOCOL"),
        ("-kafkaListeners=SSL://:2", "requires -tlsCert"),
        ("-kafkaListeners=SSL://:2 -kafkaListenerProtocols=SSL:PLAINTEXT", "contradicts its name"),
        (f"{TLS} -kafkaListenerProtocols=A:SASL_SSL", "requires -authFile"),
        (f"{AUTH} -kafkaListeners=PLAINTEXT://:2", "-kafkaAnonymousListeners=PLAINTEXT"),
        (f"{AUTH} {TLS} -kafkaListenerProtocols=A:SSL", "-kafkaAnonymousListeners=A"),
        (f"{CLIENT_CA} {TLS} -kafkaListenerProtocols=A:PLAINTEXT", "-kafkaAnonymousListeners=A"),
        (f"{AUTH} -kafkaAnonymousListeners=A", "remove it from -kafkaAnonymousListeners"),
    ],
)
def test_invalid_listeners_are_rejected(flags, error):
    with pytest.raises(SettingsError, match=error):
        kafka_listeners(parse(f"-kafkaListeners=A://:1 {flags}"))


def test_no_combination_drops_authentication_or_tls_silently():
    for tls, auth, protocol, anonymous in product(
        ("", TLS, f"{TLS} {CLIENT_CA}"),
        ("", AUTH),
        ("PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"),
        ("", "-kafkaAnonymousListeners=A"),
    ):
        settings = parse(
            f"{tls} {auth} {anonymous} -httpAddr=0.0.0.0 -kafkaListeners=A://:1 "
            f"-kafkaListenerProtocols=A:{protocol}"
        )
        try:
            [listener] = kafka_listeners(settings)
        except SettingsError:
            continue
        warning = kafka_exposure_warning(settings, listener)
        if tls and "PLAINTEXT" in protocol:
            assert "TLS" in warning
        checks_clients = "SASL" in protocol or (protocol == "SSL" and CLIENT_CA in tls)
        if (auth or CLIENT_CA in tls) and not checks_clients:
            assert anonymous
            assert "no client authentication" in warning


def test_a_public_listener_beside_a_loopback_http_port_gets_a_warning():
    settings = parse("-httpAddr=127.0.0.1 -kafkaListeners=A://:1,B://0.0.0.0:2")
    private, public = (kafka_exposure_warning(settings, one) for one in kafka_listeners(settings))
    assert not private
    assert "no client authentication" in public


def test_every_process_opens_only_the_listeners_with_their_own_address():
    settings = parse("-processes=2 -kafkaListeners=A://:10,B://0.0.0.0:20")
    second = process_settings(settings, GroupMember(1, "group", "data", 8080))
    inherited, own = kafka_listeners(second)
    assert "-httpAddr" in inherited.host_only_reason and not own.host_only_reason
    assert not kafka_exposure_warning(second, inherited)
    assert "no client authentication" in kafka_exposure_warning(second, own)


def test_each_process_has_the_next_port_of_every_listener():
    flags = "-processes=2 -kafkaListeners=A://:10,B://:20 -kafkaAdvertisedListeners=A://a:30,B://b"
    second = process_settings(parse(flags), GroupMember(1, "group", "data", 8080))
    found = [(one.port, one.advertised) for one in kafka_listeners(second)]
    assert found == [(11, "a:31"), (21, "b")]
    with pytest.raises(SettingsError, match="11 is used for -kafkaListeners A"):
        check_group(parse(f"{flags} -kafkaListeners=C://:11"))
