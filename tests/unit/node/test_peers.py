"""Cluster secrets, certificates and the advertised address."""

import socket
import sys
from pathlib import Path

import psutil
import pytest

from sprawl.errors import SettingsError, StartError
from sprawl.node.network import peer_settings
from sprawl.node.network.peer_settings import (
    advertised_host,
    cluster_certificates,
    cluster_secrets,
    secret_warnings,
)
from sprawl.security.local_addresses import own_addresses
from sprawl.settings import load, parse_flags
from tests.support.system.command import run
from tests.support.system.namespaces import Network


def secrets(**environment: str) -> tuple[bytes, ...]:
    return cluster_secrets(load(parse_flags([]), environment).settings)


def warnings(**environment: str) -> tuple[str, ...]:
    return secret_warnings(load(parse_flags([]), environment).settings)


def test_variable_and_file_use_the_same_format(tmp_path: Path) -> None:
    (file := tmp_path / "secret").write_text("new\n\n old \n")
    by_file = secrets(SPRAWL_CLUSTER_SECRET_FILE=str(file))
    assert by_file == secrets(SPRAWL_CLUSTER_SECRET="new\n\n old \n") == (b"new", b"old")


def test_the_variable_comes_before_the_file(tmp_path: Path) -> None:
    (file := tmp_path / "secret").write_text("old\nnew\n")
    named = {"SPRAWL_CLUSTER_SECRET_FILE": str(file)}
    assert secrets(SPRAWL_CLUSTER_SECRET="new", **named) == (b"new", b"old")


def test_blank_secret_is_rejected(tmp_path: Path) -> None:
    (file := tmp_path / "secret").write_text("\n")
    assert secrets() == ()
    with pytest.raises(
        SettingsError, match="SPRAWL_CLUSTER_SECRET: the value contains only blank lines"
    ):
        secrets(SPRAWL_CLUSTER_SECRET=" \n")
    with pytest.raises(StartError, match="secret holds no cluster secret"):
        secrets(SPRAWL_CLUSTER_SECRET_FILE=str(file))


def test_world_readable_secret_file_warns(tmp_path: Path) -> None:
    (secret := tmp_path / "secret").write_text("0123456789abcdef")
    (key := tmp_path / "tls.key").write_text("key")
    named = {"SPRAWL_CLUSTER_SECRET_FILE": str(secret), "SPRAWL_CLUSTER_TLS_DIR": str(tmp_path)}
    secret.chmod(0o644)
    key.chmod(0o604)
    assert warnings(**named) == tuple(
        f"every user of this machine may read {file}, its mode is {mode}: chmod o= {file}"
        for file, mode in ((secret, "0644"), (key, "0604"))
    )
    secret.chmod(0o440)
    key.chmod(0o600)
    assert warnings(**named) == ()


def test_certificates_need_a_secret_as_well(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="clusterTlsDir needs a cluster secret as well"):
        cluster_certificates(
            load(parse_flags([]), {"SPRAWL_CLUSTER_TLS_DIR": str(tmp_path)}).settings
        )


def test_short_secret_warns() -> None:
    assert warnings() == warnings(SPRAWL_CLUSTER_SECRET="0123456789abcdef") == ()
    (warning,) = warnings(SPRAWL_CLUSTER_SECRET="0123456789abcdef\nabc")
    assert warning == (
        "a cluster secret has 3 bytes and may be guessed, it should have 16 or more: openssl rand -hex 32"
    )


@pytest.mark.parametrize("address", ["0.0.0.0", "::", "224.0.0.1"])
def test_non_unicast_advertised_address_is_rejected(address: str) -> None:
    settings = load(parse_flags([f"-advertiseAddr={address}"]), {}).settings
    with socket.socket() as bound, pytest.raises(StartError, match="is not a unicast address"):
        advertised_host(settings, bound)


def test_hidden_interfaces_fall_back_to_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail() -> None:
        raise OSError(97, "Address family not supported by protocol")

    monkeypatch.setattr(psutil, "net_if_addrs", fail)
    monkeypatch.setattr(peer_settings, "_source_address_for", lambda *_: "")
    settings = load(parse_flags(["-insecure"]), {}).settings
    with socket.socket() as bound:
        assert advertised_host(settings, bound) == "127.0.0.1"
    assert own_addresses() == frozenset()


_ADDRESS = """
import socket, sys
from sprawl.node.network.peer_settings import advertised_host
from sprawl.settings import load, parse_flags
settings = load(parse_flags(["-insecure", *sys.argv[1:]]), {}).settings
print(advertised_host(settings, socket.socket()))
"""


@pytest.mark.medium
@pytest.mark.needs("namespaces")
def test_advertised_address_follows_the_route_to_a_seed() -> None:
    with Network(1) as network:
        (space,) = network.spaces

        def advertised(*flags: str) -> str:
            return run(*space.command, sys.executable, "-c", _ADDRESS, *flags).strip()

        in_space = ("ip", "-n", space.name)
        run(*in_space, "address", "add", "203.0.113.7/24", "dev", "eth0")
        assert (
            advertised() == advertised("-seeds=127.0.0.1:7946,name.invalid:7946") == space.address
        )
        assert advertised("-seeds=203.0.113.9:7946") == "203.0.113.7"
        run(*in_space, "route", "add", "default", "via", "203.0.113.1")
        assert advertised() == "203.0.113.7"
        run(*in_space, "address", "flush", "dev", "eth0")
        assert advertised("-seeds=203.0.113.9:7946") == "127.0.0.1"
