"""Determine a node's advertised address, cluster secrets and TLS certificates.

Without a cluster secret, peers must be on the same host, so the default address is loopback.
"""

import os
import socket
import stat
from codecs import BOM_UTF8
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Final

import psutil

from sprawl.errors import SettingsError, StartError
from sprawl.limits import CLUSTER_SECRET_BYTES_MIN
from sprawl.settings import Settings
from sprawl.util.text import BYTE_ORDER_MARK

if TYPE_CHECKING:
    from sprawl.security import Certificates

_REQUIRE: Final = "require"
WILDCARDS: Final = ("0.0.0.0", "::", "")
_LOOPBACK: Final = {socket.AF_INET: "127.0.0.1", socket.AF_INET6: "::1"}
# Documentation addresses (RFC 5737, RFC 3849), used only to look up a route. Nothing is sent.
_ROUTE_PROBE_ADDRESSES: Final = {socket.AF_INET: "192.0.2.1", socket.AF_INET6: "2001:db8::1"}
# Environment variable that preserves the resolved address across an in-place restart.
_RESOLVED_VARIABLE: Final = "_SPRAWL_ADVERTISED"


def advertised_host(settings: Settings, bound: socket.socket) -> str:
    """Return the address to advertise to peers. ``bound`` is a socket on the cluster port.

    Peers get an IP address, so that they do not depend on DNS. Raises StartError if a host name
    does not resolve.
    """
    if settings.advertise_addr:
        return _resolve(settings.advertise_addr, bound.family)
    if settings.bind_addr not in WILDCARDS:
        return str(bound.getsockname()[0])
    has_secret = settings.cluster_secret or settings.cluster_secret_file
    is_open = (has_secret and settings.cluster_secret_mode == _REQUIRE) or settings.insecure
    family = socket.AddressFamily(bound.family)
    return _routable_local_address(family, settings.seeds) if is_open else _LOOPBACK[family]


def cluster_secrets(settings: Settings) -> tuple[bytes, ...]:
    """Return the cluster secrets, signing secret first. Each line holds one, to allow rotation."""
    lines = settings.cluster_secret.splitlines()
    if path := settings.cluster_secret_file:
        try:
            # A byte order mark stays part of the first secret; see ``accepted_secrets``.
            text = Path(path).read_text("utf-8")
        except OSError as error:
            raise _unreadable(f"cannot read the cluster secret: {error}") from error
        except UnicodeDecodeError:
            raise _unreadable(f"{path} is not valid UTF-8; save it as UTF-8") from None
        found = [line for line in text.splitlines() if line.removeprefix(BYTE_ORDER_MARK).strip()]
        if not found:
            raise _unreadable(f"{path} holds no cluster secret")
        lines += found
    secrets = dict.fromkeys(line.strip() for line in lines)
    return tuple(secret.encode() for secret in secrets if secret)


def check_peer_authentication(settings: Settings) -> None:
    """Raise SettingsError if joining the cluster would bypass client authentication."""
    if settings.auth_file and settings.cluster_secret_mode != _REQUIRE:
        raise SettingsError(
            f"with -clusterSecretMode={settings.cluster_secret_mode}, anyone could join and read "
            "all messages; add -authFile in the restart that sets it to require"
        )
    if (
        settings.auth_file
        and (settings.seeds or settings.insecure)
        and not cluster_secrets(settings)
    ):
        raise SettingsError(
            "-authFile with -seeds or -insecure needs a cluster secret, or anyone could join and "
            "read all messages; set the same SPRAWL_CLUSTER_SECRET on every node"
        )


def check_bootstrap_expect(settings: Settings) -> None:
    """Raise SettingsError if the node expects peers but has no way to find them."""
    if settings.bootstrap_expect != 1 and not settings.seeds:
        raise SettingsError(
            f"-bootstrapExpect={settings.bootstrap_expect} needs -seeds; list all nodes of the "
            "cluster, or pass -bootstrapExpect=1 to run standalone"
        )


def short_secret_error(secrets: Sequence[bytes]) -> str:
    """Return why a new cluster may not use these secrets, or "" if it may.

    An existing cluster only warns, because its nodes must run in order to rotate the secret.
    """
    size = min(map(len, secrets), default=CLUSTER_SECRET_BYTES_MIN)
    if size >= CLUSTER_SECRET_BYTES_MIN:
        return ""
    return (
        f"a new cluster needs a cluster secret of at least {CLUSTER_SECRET_BYTES_MIN} bytes, but "
        f"this one has {size}; write the output of openssl rand -hex 32 to -clusterSecretFile, "
        "in place of the short secret"
    )


def fallback_secrets(settings: Settings) -> tuple[bytes, ...]:
    """Return the secrets of a node that has none configured.

    With client authentication it is a random one, so that no local process can join as a peer.
    """
    return (os.urandom(32).hex().encode(),) if settings.auth_file else ()


def accepted_secrets(secrets: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Return ``secrets``, followed by each of them with and without a UTF-8 byte order mark.

    A node whose secret file has a mark signs with it, so that a rolling upgrade works. Its peers
    may have the same secret from a source without one.
    """
    plain = [secret.removeprefix(BOM_UTF8).strip() or secret for secret in secrets]
    return tuple(dict.fromkeys([*secrets, *plain, *(BOM_UTF8 + secret for secret in plain)]))


def secret_warnings(settings: Settings) -> tuple[str, ...]:
    """Return warnings about weak or exposed secrets. Raise StartError if one is unreadable."""
    warnings = [
        f"a cluster secret has {len(secret)} bytes and may be guessed, "
        f"it should have {CLUSTER_SECRET_BYTES_MIN} or more: openssl rand -hex 32"
        for secret in cluster_secrets(settings)
        if len(secret) < CLUSTER_SECRET_BYTES_MIN
    ]
    for flag, value, what in (
        ("-clusterSecretMode", settings.cluster_secret_mode, "the cluster secret"),
        ("-clusterTlsMode", settings.cluster_tls_mode, "TLS"),
    ):
        if value != _REQUIRE:
            step = "prefer" if value == "allow" else _REQUIRE
            warnings.append(
                f"{flag}={value} accepts peers without {what}; once all nodes have this setting, "
                f"restart each with {flag}={step}"
            )
    files = [file for file in (settings.cluster_secret_file, settings.tls_key) if file]
    if settings.cluster_tls_dir:
        files.append(f"{settings.cluster_tls_dir}/tls.key")
    for file in dict.fromkeys(files):
        # A missing file is reported by the code that loads it.
        with suppress(OSError):
            mode = stat.S_IMODE(Path(file).stat().st_mode)
            # Allow group access, because files mounted into containers are often owned by root.
            if mode & stat.S_IROTH:
                warnings.append(
                    f"every user of this machine may read {file}, its mode is {mode:04o}: chmod o= {file}"
                )
    return tuple(warnings)


def cluster_certificates(settings: Settings) -> Certificates | None:
    """Return the TLS certificates for peer connections, if configured."""
    if not settings.cluster_tls_dir:
        return None
    if not (settings.cluster_secret or settings.cluster_secret_file):
        raise SettingsError("clusterTlsDir needs a cluster secret as well, to protect UDP gossip")
    from sprawl.security import Certificates

    return Certificates(Path(settings.cluster_tls_dir))


def _unreadable(detail: str) -> StartError:
    return StartError(detail, code="directory_unreadable")


def _resolve(name: str, family: int) -> str:
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_DGRAM)
    except (OSError, UnicodeError) as error:
        known, _, address = os.environ.get(_RESOLVED_VARIABLE, "").partition("=")
        if known == name:
            return address
        why = error.strerror if isinstance(error, OSError) else error
        raise StartError(
            f"-advertiseAddr={name} has no address: {why}; it must be one by which other nodes reach this one"
        ) from error
    # Prefer the address family that this node listens on.
    address = str(min(found, key=lambda each: each[0] != family)[4][0])
    known_as = ip_address(address.partition("%")[0])
    if known_as.is_unspecified or known_as.is_multicast:
        raise StartError(
            f"-advertiseAddr={name} is not a unicast address; use one that other nodes can reach"
        )
    os.environ[_RESOLVED_VARIABLE] = f"{name}={address}"
    return address


def _routable_local_address(family: socket.AddressFamily, seeds: Sequence[str]) -> str:
    """Return the local address that routes to a seed or the internet, else any interface's."""
    hosts = [seed.rpartition(":")[0].strip("[]") for seed in seeds]
    used = (_source_address_for(family, host) for host in (*hosts, _ROUTE_PROBE_ADDRESSES[family]))
    # A zone-scoped address is meaningless on another host.
    found = (text for text in chain(used, _interface_addresses(family)) if text and "%" not in text)
    return next((text for text in found if not ip_address(text).is_loopback), _LOOPBACK[family])


def _interface_addresses(family: socket.AddressFamily) -> Iterator[str]:
    """Yield the addresses of all interfaces, or nothing if a sandbox hides them."""
    with suppress(OSError):
        for interface in psutil.net_if_addrs().values():
            yield from (each.address for each in interface if each.family == family)


def _source_address_for(family: socket.AddressFamily, host: str) -> str:
    """Return the source address for ``host``, or "" if it is unroutable or would need DNS."""
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            found = socket.getaddrinfo(host, 9, family, flags=socket.AI_NUMERICHOST)
            probe.connect(found[0][4])
        except OSError:
            return ""
        return str(probe.getsockname()[0])
