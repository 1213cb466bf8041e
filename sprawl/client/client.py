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

    Use it with ``async with``, or call ``close``. It connects on first use, and can be used from
    several event loops and after a fork.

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
