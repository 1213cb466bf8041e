"""Configure a Quix Streams application from a Sprawl URL and token.

Quix Streams, which the ``streams`` extra installs, connects to the nodes' Kafka listeners.
"""

import asyncio
import os
import time
import uuid
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from sprawl.client import Client
from sprawl.client.address import Address, parse_all
from sprawl.client.background import BackgroundLoop
from sprawl.client.credentials import Credentials, FilePath, options_from_env, resolve_credentials
from sprawl.errors import InvalidRequest
from sprawl.util.text import clean_value

if TYPE_CHECKING:
    from quixstreams import Application

__all__ = ["application", "kafka_config"]

_DISCOVERY_TIMEOUT_S: Final = 10
# A crashed instance keeps its partitions for this long. librdkafka's default is 45 s.
_SESSION_TIMEOUT_MS: Final = 10_000
# After a node failure, librdkafka may look up the new group coordinator only when a connection closes.
_IDLE_TIMEOUT_MS: Final = 10_000
_OFFSET_QUERY_TIMEOUT_S: Final = 5
_FAILOVER_WAIT_S: Final = 30
_RETRY_INTERVAL_S: Final = 0.1


def application(
    urls: str | Iterable[str] | None = None,
    *,
    consumer_group: str,
    token: str | None = None,
    ca_file: FilePath | None = None,
    cert_file: FilePath | None = None,
    key_file: FilePath | None = None,
    **options: Any,
) -> "Application":
    """Create a Quix Streams application that processes Sprawl topics.

    Args:
        urls: HTTP URLs of the nodes. Defaults to ``SPRAWL_URL``, then ``http://localhost:8080``.
        consumer_group: Name of the job. Instances with the same name share the partitions.
        token: Bearer token or JWT. Defaults to ``SPRAWL_TOKEN`` or ``SPRAWL_TOKEN_FILE``.
        ca_file: PEM file of the CAs to trust. Defaults to ``SPRAWL_CA_FILE``.
        cert_file: PEM file of a client certificate. Defaults to ``SPRAWL_CERT_FILE``.
        key_file: PEM file of its private key. Defaults to ``SPRAWL_KEY_FILE``.
        **options: Passed to ``quixstreams.Application``. A new group starts at the earliest
            message unless ``auto_offset_reset`` is given. Processing is at least once, unless
            ``processing_guarantee`` is ``"exactly-once"``.

    Returns:
        The application, not yet running.

    Raises:
        ModuleNotFoundError: The ``streams`` extra is not installed.
        InvalidRequest: The Kafka listener is off.
        SprawlError: No node is reachable, or the credentials were rejected.
    """
    try:
        from quixstreams import Application
        from quixstreams.kafka.configuration import ConnectionConfig
    except ModuleNotFoundError as error:
        raise ModuleNotFoundError(
            "sprawl.streams requires Quix Streams; run pip install 'quixstreams>=3.28,<4'",
            name=error.name,
        ) from error

    config = kafka_config(
        urls, token=token, ca_file=ca_file, cert_file=cert_file, key_file=key_file
    )
    options.setdefault("auto_offset_reset", "earliest")
    options["consumer_extra_config"] = {
        "session.timeout.ms": _SESSION_TIMEOUT_MS,
        **(options.get("consumer_extra_config") or {}),
    }
    if options.get("processing_guarantee") == "exactly-once":
        # Quix Streams would use a bare UUID, which tells an operator nothing.
        options["producer_extra_config"] = {
            "transactional.id": f"{consumer_group}-{uuid.uuid4().hex[:12]}",
            "connections.max.idle.ms": _IDLE_TIMEOUT_MS,
            **(options.get("producer_extra_config") or {}),
        }
    connection = ConnectionConfig.from_librdkafka_dict(config)
    app = Application(connection, consumer_group=consumer_group, **options)
    if (consumer := getattr(app, "_consumer", None)) is not None:
        _retry_offset_queries(consumer)
    return app


def kafka_config(
    urls: str | Iterable[str] | None = None,
    *,
    token: str | None = None,
    ca_file: FilePath | None = None,
    cert_file: FilePath | None = None,
    key_file: FilePath | None = None,
) -> dict[str, str]:
    """Look up the nodes' Kafka listeners. The arguments are those of ``application``.

    Returns:
        Connection properties for a librdkafka client. They include the token, so do not log them.

    Raises:
        InvalidRequest: The Kafka listener is off.
        SprawlError: No node is reachable, or the credentials were rejected.
    """
    credentials = resolve_credentials(
        options_from_env().get("token") if token is None else token,
        os.getenv("SPRAWL_CA_FILE") if ca_file is None else ca_file,
        os.getenv("SPRAWL_CERT_FILE") if cert_file is None else cert_file,
        os.getenv("SPRAWL_KEY_FILE") if key_file is None else key_file,
    )
    if urls is None:
        urls = clean_value(os.getenv("SPRAWL_URL", "")) or "http://localhost:8080"
    addresses = parse_all(urls, credentials)
    loop = BackgroundLoop()  # The caller may be inside an event loop, as in a notebook.
    try:
        listeners = loop.call(_find_listeners(addresses, credentials))
    finally:
        loop.stop()

    protocol = "ssl" if addresses[0].tls else "plaintext"
    config = {
        "bootstrap.servers": ",".join(listeners),
        "security.protocol": protocol,
        "ssl.ca.location": credentials.ca_file,
        "ssl.certificate.location": credentials.cert_file,
        "ssl.key.location": credentials.key_file or credentials.cert_file,
    }
    source = credentials.token_source
    if password := source.value if source else credentials.token:
        config |= {
            "security.protocol": f"sasl_{protocol}",
            "sasl.mechanism": "PLAIN",
            "sasl.username": "token",
            "sasl.password": password,
        }
    return {name: value for name, value in config.items() if value}


def _retry_offset_queries(consumer: Any) -> None:
    """Make offset queries wait for a new leader or coordinator, which librdkafka does not do.

    Quix Streams sends them when partitions are assigned. After an error there, the job stops
    processing and its process never exits.
    """
    from confluent_kafka import KafkaException

    query_watermarks, query_committed = consumer.get_watermark_offsets, consumer.committed

    def get_watermark_offsets(
        partition: Any, timeout: float | None = None, cached: bool = False
    ) -> Any:
        def attempt(timeout_s: float) -> Any:
            try:
                return query_watermarks(partition, timeout_s)
            except KafkaException:
                with suppress(KafkaException):  # This refreshes the cached leader.
                    consumer.list_topics(partition.topic, _OFFSET_QUERY_TIMEOUT_S)
                raise

        return query_watermarks(partition, timeout, cached) if cached else _retry(attempt, timeout)

    def committed(partitions: Any, timeout: float | None = None) -> Any:
        return _retry(partial(query_committed, partitions), timeout)

    consumer.get_watermark_offsets, consumer.committed = get_watermark_offsets, committed


def _retry(attempt: Callable[[float], Any], timeout_s: float | None) -> Any:
    """Call ``attempt`` with a timeout until it succeeds, or a failover has taken too long."""
    from confluent_kafka import KafkaError, KafkaException

    deadline_s = time.monotonic() + max(timeout_s or 0, _FAILOVER_WAIT_S)
    # A query to a dead node would use up the whole timeout, so the first attempt is short.
    attempt_timeout_s = _OFFSET_QUERY_TIMEOUT_S
    while True:
        try:
            return attempt(attempt_timeout_s)
        except KafkaException as error:
            # A failover can cause many codes, including internal ones such as _DESTROY_BROKER.
            if error.args[0].fatal() or time.monotonic() >= deadline_s:
                raise
            if error.args[0].code() == KafkaError._TIMED_OUT:  # noqa: SLF001
                attempt_timeout_s *= 2  # The node may only be slow.
        time.sleep(_RETRY_INTERVAL_S)


async def _find_listeners(addresses: Sequence[Address], credentials: Credentials) -> list[str]:
    """Return the Kafka addresses of the nodes that respond. At least one must have a listener."""
    results = await asyncio.gather(
        *(_find_listener(address.url, credentials) for address in addresses), return_exceptions=True
    )
    if listeners := [result for result in results if isinstance(result, str)]:
        return listeners
    errors = [result for result in results if isinstance(result, BaseException)]
    # A node's rejection explains more than another node's connection failure.
    raise min(errors, key=lambda error: getattr(error, "retryable", False))


async def _find_listener(url: str, credentials: Credentials) -> str:
    async with Client(url, timeout_s=_DISCOVERY_TIMEOUT_S, **credentials.to_options()) as client:
        match await client.get("/v1/whoami"):
            case {"kafka_address": str(address)}:
                return address
    raise InvalidRequest(
        f"the node at {url} has no Kafka listener; start every node with -kafkaPort",
        code="invalid_parameter",
    )
