"""Create the client for a Kombu connection's settings."""

import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final
from weakref import WeakValueDictionary

from kombu import Connection
from kombu.utils.url import parse_url

from sprawl.celery._outage import OutageDetector
from sprawl.celery._priorities import parse_steps
from sprawl.celery._revocations import Revocations
from sprawl.celery._subscriptions import SubscriptionPool
from sprawl.client.credentials import options_from_env
from sprawl.client.sync import Client
from sprawl.errors import invalid_parameter
from sprawl.limits import LEASE_S_MAX

DEFAULT_PORT: Final = 8080
_DEFAULT_LEASE_S: Final = 30
_DEFAULT_TIMEOUT_S: Final = 10
# After an outage, pending acks should arrive before reconnecting workers pull the same tasks.
_BACKOFF_MS_MAX: Final = 500
_NAMESPACE: Final = re.compile(r"[A-Za-z0-9_-]{1,48}")
# On Redis and SQS, these options keep the queues of several applications apart.
_PREFIX_OPTIONS: Final = ("global_keyprefix", "queue_name_prefix")
# The keys of `broker_use_ssl`, which have the prefix `ssl_` in a URL and for Redis.
_TLS_OPTIONS: Final = {"ca_certs": "ca_file", "certfile": "cert_file", "keyfile": "key_file"}

# Celery opens many connections. Those with equal settings share a client and its thread.
_pools: Final[WeakValueDictionary[frozenset[Any], SubscriptionPool]] = WeakValueDictionary()
_revocations: Final[WeakValueDictionary[tuple[int, str], Revocations]] = WeakValueDictionary()


class Session:
    """The validated settings of a connection, and its blocking and asyncio clients."""

    def __init__(self, connection: Connection, *, requires_tls: bool) -> None:
        self.namespace: Final[str] = (connection.virtual_host or "").strip("/") or "celery"
        if not _NAMESPACE.fullmatch(self.namespace):
            raise invalid_parameter(
                f'invalid namespace "{self.namespace}" in the broker URL; '
                'use up to 48 letters, digits, "_" and "-"'
            )
        self.lease_s: Final = _seconds(connection, "lease_s", _DEFAULT_LEASE_S)
        transport_options = connection.transport_options
        if prefix := next(filter(transport_options.get, _PREFIX_OPTIONS), None):
            raise invalid_parameter(
                f"{prefix} in broker_transport_options does not separate applications on Sprawl; "
                "remove it, and give each a namespace, as in sprawl://HOST/NAMESPACE"
            )
        self.priority_steps: Final = parse_steps(transport_options.get("priority_steps"))
        self.has_queue_order: Final = transport_options.get("queue_order_strategy") == "priority"
        options = _client_options(connection, requires_tls)
        self.has_credential: Final = "token" in options or "cert_file" in options
        self.outage_wait_s: Final[float] = transport_options.get("timeout_s", 0)
        """How long a publish waits for an unreachable or full broker."""
        key = frozenset(options.items())
        self.subscriptions: Final = _pools.get(key) or _pools.setdefault(key, _create_pool(options))
        self.outages: Final = self.subscriptions.outages
        self.client: Final = self.subscriptions.client
        self.loop: Final = self.client._loop  # noqa: SLF001
        self.async_client: Final = self.client._client  # noqa: SLF001
        self.revocations: Final = _revocations.setdefault(
            (id(self.async_client), self.namespace), Revocations(self.async_client, self.namespace)
        )


def _create_pool(options: dict[str, Any]) -> SubscriptionPool:
    client = Client(**options)
    caller = client._client._caller  # noqa: SLF001
    outages = OutageDetector(caller)
    caller.retry = replace(
        caller.retry, backoff_ms_max=_BACKOFF_MS_MAX, on_retry=outages.check_retry
    )
    return SubscriptionPool(client, outages)


def _client_options(connection: Connection, requires_tls: bool) -> dict[str, Any]:
    """Return the arguments of ``Client``. Credentials in any of the URLs apply to all nodes."""
    current = {name: getattr(connection, name) for name in ("hostname", "port", "password", "ssl")}
    nodes = [parse_url(url if "://" in url else f"sprawl://{url}") for url in connection.alt]
    options = options_from_env()
    for node in [*nodes, current]:
        tls = node.get("ssl")
        requires_tls = requires_tls or bool(tls) or node.get("transport") == "sprawls"
        if isinstance(tls, Mapping):
            for name, option in _TLS_OPTIONS.items():
                if path := tls.get(name) or tls.get(f"ssl_{name}"):
                    options[option] = path
        if node["password"]:
            options["token"] = node["password"]
    if token_file := connection.transport_options.get("token_file"):
        options["token"] = Path(token_file)
    if "proxy" in connection.transport_options:
        options["proxy"] = connection.transport_options["proxy"]
    options["urls"] = tuple(_http_url(node, requires_tls) for node in nodes or [current])
    options["timeout_s"] = _seconds(connection, "timeout_s", _DEFAULT_TIMEOUT_S)
    return options


def _http_url(node: Mapping[str, Any], uses_tls: bool) -> str:
    host = node["hostname"] or "localhost"
    if ":" in host:
        host = f"[{host}]"
    return f"{'https' if uses_tls else 'http'}://{host}:{node['port'] or DEFAULT_PORT}"


def _seconds(connection: Connection, name: str, default: float) -> float:
    value = connection.transport_options.get(name, default)
    if not isinstance(value, int | float) or not 1 <= value <= LEASE_S_MAX:
        raise invalid_parameter(
            f"transport option {name} must be a number from 1 to {LEASE_S_MAX}, not {value!r}"
        )
    return value
