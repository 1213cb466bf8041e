"""Validate the TLS settings of the HTTP port, and warn if a port is exposed without protection."""

from typing import TYPE_CHECKING

from sprawl.errors import SettingsError
from sprawl.settings import Settings
from sprawl.settings.exposure import authenticates_clients, host_only_reason
from sprawl.settings.kafka_listeners import KafkaListener
from sprawl.system.clock import Clock

if TYPE_CHECKING:
    from sprawl.edge.transport.tls_certificate import ServerCertificate


def load_certificate(settings: Settings, clock: Clock) -> ServerCertificate | None:
    """Load the configured certificate, if any. Raise SettingsError if it is unusable."""
    given = [name for name in ("tls_cert", "tls_key", "tls_client_ca") if getattr(settings, name)]
    if not given:
        return None
    for flag, value in (("-tlsCert", settings.tls_cert), ("-tlsKey", settings.tls_key)):
        if not value:
            raise SettingsError(f"{settings.origin(given[0]).where} also requires {flag}")
    if settings.tls_client_ca and "*" in settings.cors_origins:
        raise SettingsError(
            "-corsOrigins=* cannot be combined with -tlsClientCA, because any website could use a "
            "browser's client certificate; list the origins"
        )
    from sprawl.edge.transport.tls_certificate import ServerCertificate
    from sprawl.util.pem import PemError

    try:
        return ServerCertificate(
            settings.tls_cert,
            settings.tls_key,
            settings.tls_client_ca,
            # Without access rules, the certificate is the only check.
            requires_client=not settings.auth_file,
            now_ns=clock.now_ns,
        )
    except PemError as error:
        raise SettingsError(f"cannot enable TLS: {error}") from None


def exposure_warning(settings: Settings, address: str) -> str:
    """Describe what a port that listens beyond loopback lacks, or return an empty string."""
    if not authenticates_clients(settings):
        return (
            f"no client authentication on {address}: anyone who can reach the port can publish "
            "and read; run sprawlctl secure init, or unset -httpAddr"
        )
    if not settings.tls_cert:
        return (
            f"no TLS on {address}: tokens and messages are sent unencrypted; set -tlsCert and "
            "-tlsKey unless a proxy terminates TLS"
        )
    return ""


def kafka_exposure_warning(settings: Settings, listener: KafkaListener) -> str:
    """Describe what a listener lacks if it is more exposed than the HTTP port, or return ""."""
    if listener.host_only_reason:
        return ""
    subject = f"Kafka listener {listener.name} (port {listener.port})"
    is_http_private = is_loopback(settings.http_addr) or bool(host_only_reason(settings))
    is_reachable_further = is_http_private and not is_loopback(listener.host)
    if listener.is_anonymous or (is_reachable_further and not authenticates_clients(settings)):
        missing = "client authentication" if listener.uses_tls else "client authentication or TLS"
        return f"no {missing} on {subject}: anyone who can reach the port can publish and read"
    if not listener.uses_tls and (settings.tls_cert or is_reachable_further):
        return f"no TLS on {subject}: credentials and messages are sent unencrypted"
    return ""


def is_loopback(host: str) -> bool:
    """Return True if only local clients can reach a bind address."""
    return host in ("localhost", "::1") or host.startswith("127.")
