"""The asyncio client's entry point. The ``client_*`` modules define its methods by subject."""

import asyncio
from typing import Any, Self

from sprawl.client.client_admin import AdminMethods
from sprawl.client.client_consuming import ConsumingMethods
from sprawl.client.client_jobs import JobMethods
from sprawl.client.client_publishing import PublishingMethods
from sprawl.client.credentials import (
    options_from_env,
)


class Client(PublishingMethods, ConsumingMethods, JobMethods, AdminMethods):
    """A client for one Sprawl node or cluster.

    Use it with ``async with``, or call ``close``. It connects on first use. Warnings go to the
    ``sprawl.client`` logger, which prints to standard error by default.

    ## Retries

    The client retries errors that are ``retryable``. It tries the next URL first, then backs off
    with jitter, for at least ``Retry-After``. A retried publish stores no second copy; see
    ``docs/reference/guarantees.md#deduplication``.

    In about 3 s, the client fails over from a frozen node, or replaces connections that a load
    balancer has dropped. A long poll can take 13 s for the latter. Requests for partitions that the
    frozen node leads also wait until the cluster has replaced it.

    A request that is unsafe to repeat waits for ``answer_timeout_s`` instead. That is a seek, a
    purge, a delete, or a pull without explicit acks. A seek, a purge or an undelete that may have
    taken effect is never retried, and fails with the outcome ``unknown``.

    ## Tokens that expire

    A ``Path`` is reread every 5 seconds, and a function or coroutine function is called every
    minute. A plain function runs in a thread. Both are also renewed at half of a JWT's remaining
    lifetime, and after a 401. The rejected request is then retried, so workers, readers and
    producers outlive their first token. If a renewal fails, the old token stays in use until a node
    rejects it.

    ## HTTP proxy

    For ``https://`` URLs, the client, ``sprawlctl`` and Celery follow ``HTTPS_PROXY`` and
    ``NO_PROXY``, or their forms in lower case. As in curl, ``NO_PROXY`` lists domains, IP addresses
    and networks, or is ``*``. Connections to loopback addresses are always direct, and
    ``HTTP_PROXY`` is ignored. The client also connects to the leaders' advertised addresses, so
    list all nodes in ``NO_PROXY``, or their network.

    To use a proxy for every URL, pass ``proxy="http://[user:password@]host:port"``, or set
    ``SPRAWL_PROXY`` for ``from_env``, ``sprawlctl`` and Celery. The proxy must allow ``CONNECT`` to
    the nodes' port, also for ``http://`` URLs.

    ## Processes and event loops

    A client can be created at import time and used under ``gunicorn --preload``, with
    ``multiprocessing``, or in several ``asyncio.run`` calls. A pickled client carries only its
    settings, without ``tracer_provider``.

    | Object | In a forked child | On another event loop |
    |---|---|---|
    | Client | Opens its own connections | Works, also concurrently |
    | Producer | Starts empty; the parent sends what it buffered | Works on one loop at a time |
    | Pending delivery | Completes only in the parent | Await it on the producer's loop |
    | Reader | Continues from the same cursor | Works on one loop at a time |
    | Open subscription, leased message | Raises ``Closed`` | Raises ``Closed`` |

    ## Tracing

    With the ``otel`` extra, the client creates OpenTelemetry spans once the application has set a
    global tracer provider. Pass a ``NoOpTracerProvider`` to turn that off. Names and attributes
    follow the semantic conventions for messaging, with ``messaging.system`` set to ``sprawl``.

    | Span | Created for |
    |---|---|
    | ``send TOPIC`` | ``publish``, ``request``, ``publish_batch`` and a transaction |
    | ``create TOPIC`` | Each message of a producer, batch or transaction |
    | ``process TOPIC`` | Each attempt of a worker's handler |

    The context travels in the ``traceparent`` header, which retries and dead letters keep. The
    client keeps one that you pass. A ``process`` span links to it, and is its child unless another
    span is active. Pulls and acks have no spans.

    Args:
        urls: One URL, a comma-separated list or an iterable. Later URLs are used for failover.
        token: Bearer token or JWT, sent with every request. A ``Path`` is reread, and a function
            is called again, as the token expires.
        ca_file: PEM file of the CAs to trust for ``https``, instead of the system's.
        cert_file: PEM file of a client certificate.
        key_file: PEM file of its private key, unless ``cert_file`` contains it.
        proxy: URL of an HTTP proxy that allows CONNECT. Overrides ``HTTPS_PROXY`` and ``NO_PROXY``.
        encryption: Keys with which to encrypt and decrypt all payloads end to end.
        timeout_s: Deadline of a call, including retries.
        tries_max: Maximum attempts per call, unlimited by default. Each may try every URL.
        answer_timeout_s: Time to wait for a single response.
        tracer_provider: OpenTelemetry provider to use instead of the global one.
        rng: Source of backoff jitter.

    Raises:
        InvalidRequest: A URL, the token or a certificate file is invalid.
    """

    @classmethod
    def from_env(cls, **options: Any) -> Self:
        """Create a client from ``SPRAWL_URL`` and ``SPRAWL_TOKEN`` or ``SPRAWL_TOKEN_FILE``.

        ``SPRAWL_CA_FILE``, ``SPRAWL_CERT_FILE``, ``SPRAWL_KEY_FILE`` and ``SPRAWL_PROXY`` are
        read too.

        Args:
            **options: Arguments of ``Client``, which take precedence over the environment.
        """
        return cls(**options_from_env() | options)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the client with its producers, readers, subscriptions and connections.

        Producers are flushed for up to 10 seconds. Messages still pending after that fail with
        ``Closed``, and a warning is logged.
        """
        # Any publish_batch call still pending here was cancelled or will raise the failure itself.
        for (loop, _), batcher in self._batchers.copy().items():
            if loop is asyncio.get_running_loop():
                await batcher.abort()
        await self._caller.aclose()
