"""The configuration and the state that all methods of the asyncio client share."""

import asyncio
import random
from collections.abc import Iterable
from functools import cached_property, partial
from typing import Self

from sprawl.client import (
    bounds,
    exit_flush,  # noqa: F401 - its exit handler must run after those registered later
    lazy,
)
from sprawl.client.address import Address
from sprawl.client.caller import Caller
from sprawl.client.credentials import (
    DEFAULT_URL,
    FilePath,
    reject_ignored_url,
    resolve_credentials,
)
from sprawl.client.durations import Seconds, to_seconds
from sprawl.client.encryption import Encryption
from sprawl.client.partitions import Partitions
from sprawl.client.publisher import Publisher
from sprawl.client.retry import DEFAULT_TRIES_MAX, Retry
from sprawl.client.token_source import Token
from sprawl.client.tracing import Tracing


class ClientBase:
    """The connections and caches of a ``Client``, whose docstring describes the arguments."""

    def __init__(
        self,
        urls: str | Iterable[str] = DEFAULT_URL,
        *,
        token: Token | None = None,
        ca_file: FilePath | None = None,
        cert_file: FilePath | None = None,
        key_file: FilePath | None = None,
        proxy: str | None = None,
        encryption: Encryption | None = None,
        timeout_s: Seconds = bounds.CALL_TIMEOUT_S,
        tries_max: int | None = None,
        answer_timeout_s: Seconds = bounds.ANSWER_TIMEOUT_S,
        tracer_provider: object = None,
        rng: random.Random | None = None,
    ) -> None:
        reject_ignored_url(urls)
        self._credentials = resolve_credentials(token, ca_file, cert_file, key_file, proxy)
        if tries_max is None:
            tries_max = DEFAULT_TRIES_MAX.get()
        self._caller = Caller(
            urls,
            credentials=self._credentials,
            retry=Retry(tries_max=tries_max, timeout_s=to_seconds(timeout_s)),
            answer_timeout_s=to_seconds(answer_timeout_s),
            rng=rng or random.SystemRandom(),
        )
        self._encryption = encryption
        self._partitions = Partitions(self._caller)
        self._publisher = Publisher(self._caller, self._partitions, encryption)
        self._tracing = Tracing(tracer_provider, self._caller)
        self._batchers: dict[
            tuple[asyncio.AbstractEventLoop, str | None], lazy.producer.Producer
        ] = {}

    def __reduce__(self) -> tuple[partial[Self], tuple[list[str]]]:
        """Pickle the settings only, so that a client can be passed to another process."""
        create = partial(
            type(self),
            **self._credentials.to_options(),
            encryption=self._encryption,
            timeout_s=self._caller.retry.timeout_s,
            tries_max=self._caller.retry.tries_max,
            answer_timeout_s=self._caller.answer_timeout_s,
        )
        return create, ([address.url for address in self.addresses],)

    @property
    def addresses(self) -> tuple[Address, ...]:
        """The configured nodes, in order."""
        return self._caller.addresses

    @cached_property
    def _replies(self) -> lazy.replies.Replies:
        return lazy.replies.Replies(self._caller, self._encryption)
