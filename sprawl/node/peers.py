"""What this node is to its peers: its address, and the secrets that they share.

In: settings. Out: an address, secrets, and what is to be said of these. Raises StartError for a file that cannot be read, and
for a name without an address. Invariant: without a secret, peers can only be on this host, and are told an address that reaches it there.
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
from sprawl.text import BYTE_ORDER_MARK, decode_file

if TYPE_CHECKING:
    from sprawl.security import Certificates

WILDCARDS: Final = ("0.0.0.0", "::", "")
_LOOPBACK: Final = {socket.AF_INET: "127.0.0.1", socket.AF_INET6: "::1"}
# Never sent to: they only ask the system which of our addresses leads outside (RFC 5737, RFC 3849).
_OUTSIDE: Final = {socket.AF_INET: "192.0.2.1", socket.AF_INET6: "2001:db8::1"}
# Variable of this process by which it knows the address of a name when it begins its command once more.
_FOUND: Final = "_SPRAWL_ADVERTISED"


def advertised_host(settings: Settings, bound: socket.socket) -> str:
    """The address that peers are told; ``bound`` is a socket of the cluster port.

    A name is looked up at the start alone: its server may be away later. Raises StartError for one without an address.
    """
    if settings.advertise_addr:
        return _looked_up(settings.advertise_addr, bound.family)
    if settings.bind_addr not in WILDCARDS:
        return str(bound.getsockname()[0])
    is_open = settings.cluster_secret or settings.cluster_secret_file or settings.insecure
    family = socket.AddressFamily(bound.family)
    return _routable(family, settings.seeds) if is_open else _LOOPBACK[family]


def cluster_secrets(settings: Settings) -> tuple[bytes, ...]:
    """The secrets, the one that seals first; there is one a line, so that it can be replaced."""
    lines = settings.cluster_secret.splitlines()
    if settings.cluster_secret_file:
        try:
            data = Path(settings.cluster_secret_file).read_bytes()
            text = decode_file(data)
        except (OSError, UnicodeDecodeError) as error:
            raise StartError(
                f"cannot read the cluster secret: {error}", code="directory_unreadable"
            ) from error
        if not text.strip():
            raise StartError(
                f"{settings.cluster_secret_file} holds no cluster secret",
                code="directory_unreadable",
            )
        if data.startswith(BOM_UTF8) and text.splitlines()[0].strip():
            # Earlier releases accept only the secret with its mark; see ``accepted_secrets``.
            text = BYTE_ORDER_MARK + text
        lines += text.splitlines()
    secrets = dict.fromkeys(line.strip() for line in lines)
    return tuple(secret.encode() for secret in secrets if secret)


def accepted_secrets(secrets: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Return ``secrets``, followed by each of them with and without a UTF-8 byte order mark.

    A node whose secret file has a mark signs with it, so that a rolling upgrade works. Its peers
    may have the same secret from a source without one.
    """
    plain = [secret.removeprefix(BOM_UTF8).strip() or secret for secret in secrets]
    return tuple(dict.fromkeys([*secrets, *plain, *(BOM_UTF8 + secret for secret in plain)]))


def secret_warnings(settings: Settings) -> tuple[str, ...]:
    """How others could come to pass for one of the nodes. Raises StartError for a secret that cannot be read."""
    warnings = [
        f"a cluster secret has {len(secret)} bytes and may be guessed, "
        f"it should have {CLUSTER_SECRET_BYTES_MIN} or more: openssl rand -hex 32"
        for secret in cluster_secrets(settings)
        if len(secret) < CLUSTER_SECRET_BYTES_MIN
    ]
    files = [settings.cluster_secret_file] if settings.cluster_secret_file else []
    if settings.cluster_tls_dir:
        files.append(f"{settings.cluster_tls_dir}/tls.key")
    for file in files:
        # Whoever needs one that is not there refuses the start.
        with suppress(OSError):
            mode = stat.S_IMODE(Path(file).stat().st_mode)
            # The group may: what is mounted into a container is often root's.
            if mode & stat.S_IROTH:
                warnings.append(
                    f"every user of this machine may read {file}, its mode is {mode:04o}: chmod o= {file}"
                )
    return tuple(warnings)


def cluster_certificates(settings: Settings) -> "Certificates | None":
    """Those of links, where some are given."""
    if not settings.cluster_tls_dir:
        return None
    if not (settings.cluster_secret or settings.cluster_secret_file):
        raise SettingsError(
            "clusterTlsDir needs a cluster secret as well: it seals what goes by UDP"
        )
    from sprawl.security import Certificates

    return Certificates(Path(settings.cluster_tls_dir))


def _looked_up(name: str, family: int) -> str:
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_DGRAM)
    except (OSError, UnicodeError) as error:
        known, _, address = os.environ.get(_FOUND, "").partition("=")
        if known == name:
            return address
        why = error.strerror if isinstance(error, OSError) else error
        raise StartError(
            f"-advertiseAddr={name} has no address: {why}; it must be one by which other nodes reach this one"
        ) from error
    # Of several rather one that this node listens on.
    address = str(min(found, key=lambda each: each[0] != family)[4][0])
    known_as = ip_address(address.partition("%")[0])
    if known_as.is_unspecified or known_as.is_multicast:
        raise StartError(
            f"-advertiseAddr={name} is the address of no host: other nodes reach this one by it"
        )
    os.environ[_FOUND] = f"{name}={address}"
    return address


def _routable(family: socket.AddressFamily, seeds: Sequence[str]) -> str:
    """By which this host reaches a seed, or the outside; without a way there, the first address of an interface."""
    hosts = [seed.rpartition(":")[0].strip("[]") for seed in seeds]
    used = (_source(family, host) for host in (*hosts, _OUTSIDE[family]))
    # An address with a zone says nothing on another host.
    found = (text for text in chain(used, _own(family)) if text and "%" not in text)
    return next((text for text in found if not ip_address(text).is_loopback), _LOOPBACK[family])


def _own(family: socket.AddressFamily) -> Iterator[str]:
    """Those of all interfaces; none where a sandbox keeps them from this process."""
    with suppress(OSError):
        for interface in psutil.net_if_addrs().values():
            yield from (each.address for each in interface if each.family == family)


def _source(family: socket.AddressFamily, host: str) -> str:
    """Our address on the way there; empty without a way, or for a name, which a start does not wait for."""
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            found = socket.getaddrinfo(host, 9, family, flags=socket.AI_NUMERICHOST)
            probe.connect(found[0][4])
        except OSError:
            return ""
        return str(probe.getsockname()[0])
