"""Combine the Kafka settings into listeners, and validate the security protocol of each.

A listener has the TLS and authentication of the HTTP port unless it is given a protocol. A protocol
that the node cannot provide is an error, and so is one that would let clients skip authentication.
"""

import re
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from sprawl.errors import SettingsError
from sprawl.settings.exposure import host_only_reason
from sprawl.settings.kinds import invalid_setting
from sprawl.settings.table import TABLE, Settings

_PROTOCOLS: Final = ("PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL")
_NAME: Final = r"([A-Za-z][A-Za-z0-9_-]{0,63})"
# By setting: the form of an entry, and the pattern of what follows the listener's name.
_SYNTAX: Final = {
    "kafka_listeners": ("NAME://[HOST]:PORT", r"://((?:[^:]*|\[.+\]):[0-9]{1,5})"),
    "kafka_advertised_listeners": ("NAME://HOST[:PORT]", r"://(.+)"),
    "kafka_listener_protocols": (
        f"NAME:PROTOCOL with one of {', '.join(_PROTOCOLS)}",
        f":({'|'.join(_PROTOCOLS)})",
    ),
    "kafka_anonymous_listeners": ("a listener name", "()"),
}


@dataclass(frozen=True, slots=True)
class KafkaListener:
    """A port for Kafka clients.

    Attributes:
        name: Identifies the listener on all nodes. Empty for that of ``-kafkaPort``.
        advertised: The ``host:port`` that clients are given. Until the port is bound, it may be
            empty or only a host.
        is_anonymous: Clients need no credential, even if the node has an auth file.
        host_only_reason: Why clients on other hosts are rejected, or empty if they are served.
    """

    name: str
    host: str
    port: int
    advertised: str
    protocol: str
    is_anonymous: bool = False
    host_only_reason: str = ""

    @property
    def uses_tls(self) -> bool:
        return self.protocol.endswith("SSL")

    @property
    def uses_sasl(self) -> bool:
        return self.protocol.startswith("SASL")


def kafka_listeners(settings: Settings) -> list[KafkaListener]:
    """Return the listener of ``-kafkaPort``, if any, and the named ones. Raises SettingsError."""
    addresses = _entries(settings, "kafka_listeners", None)
    advertised = _entries(settings, "kafka_advertised_listeners", addresses)
    protocols = _entries(settings, "kafka_listener_protocols", addresses)
    anonymous = _entries(settings, "kafka_anonymous_listeners", addresses)
    default = ("SASL_" if settings.auth_file else "") + (
        "SSL" if settings.tls_cert else "PLAINTEXT"
    )
    listeners, reason = [], host_only_reason(settings, is_http=False)
    if port := settings.kafka_port:
        address = settings.kafka_advertise_addr
        listeners.append(
            KafkaListener("", settings.http_addr, port, address, default, host_only_reason=reason)
        )
    for name, address in addresses.items():
        if endpoint := advertised.get(name, ""):
            source = _source(settings, "kafka_advertised_listeners")
            endpoint = str(TABLE["kafka_advertise_addr"].parse(endpoint, source))
        protocol = protocols.get(name, name if name in _PROTOCOLS else default).upper()
        host, port = _bind_address(settings, address)
        # A listener's own bind address opens it, as -httpAddr does.
        own_reason = reason if address.startswith(":") else ""
        listener = KafkaListener(
            name, host, port, endpoint, protocol, name in anonymous, own_reason
        )
        if problem := _security_problem(settings, listener):
            raise SettingsError(f"Kafka listener {name} uses {protocol}, {problem}")
        listeners.append(listener)
    return listeners


def _source(settings: Settings, setting: str) -> str:
    return settings.origin(setting).where or f"-{TABLE[setting].flag}"


def _entries(settings: Settings, setting: str, names: Collection[str] | None) -> dict[str, str]:
    """Return the values of a list by listener name, which must be in ``names`` unless it is None."""
    (form, pattern), source = _SYNTAX[setting], _source(settings, setting)
    values: dict[str, str] = {}
    for entry in getattr(settings, setting):
        if (match := re.fullmatch(_NAME + pattern, entry, re.ASCII | re.IGNORECASE)) is None:
            raise invalid_setting(source, f"{entry!r} is not {form}")
        name = match[1].upper()
        if name in values:
            raise invalid_setting(source, f"listener {name} is given more than once")
        if names is not None and name not in names:
            raise invalid_setting(source, f"listener {name} is not in -kafkaListeners")
        values[name] = match[2]
    return values


def _bind_address(settings: Settings, address: str) -> tuple[str, int]:
    source, (host, _, port) = _source(settings, "kafka_listeners"), address.rpartition(":")
    if not 1 <= int(port) <= 65_535:
        raise invalid_setting(source, f"port {port} is not between 1 and 65535")
    return str(TABLE["http_addr"].parse(host or settings.http_addr, source)), int(port)


def _security_problem(settings: Settings, listener: KafkaListener) -> str:
    """Return why the listener would not have the security that was asked for, or an empty string."""
    if listener.name in _PROTOCOLS and listener.name != listener.protocol:
        return "which contradicts its name; rename it"
    if listener.uses_tls and not settings.tls_cert:
        return "which requires -tlsCert and -tlsKey"
    if listener.uses_sasl and not settings.auth_file:
        return "which requires -authFile"
    authenticates = listener.uses_sasl or (listener.uses_tls and bool(settings.tls_client_ca))
    if authenticates and listener.is_anonymous:
        return "which authenticates clients on this node; remove it from -kafkaAnonymousListeners"
    if (settings.auth_file or settings.tls_client_ca) and not (
        authenticates or listener.is_anonymous
    ):
        return (
            "so its clients would have all rights without a credential; use a SASL protocol or SSL "
            f"with -tlsClientCA, or allow this with -kafkaAnonymousListeners={listener.name}"
        )
    return ""
