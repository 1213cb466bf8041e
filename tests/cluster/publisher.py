"""A publisher that tracks acknowledgements across failovers."""

import itertools

import httpx

from tests.support.api.calls import publish
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until


class Publisher:
    """Publishes numbers with retries and tracks which were acknowledged."""

    def __init__(self) -> None:
        self.sent = ["before"]
        self._numbers = itertools.count()

    def publish(self, node: NodeProcess) -> bool:
        """Publish the next number with an idempotency key and return True if it was acknowledged."""
        number = str(next(self._numbers))
        key = {"Idempotency-Key": number}

        def is_taken() -> bool:
            try:
                return publish(node, "t", number, headers=key).status_code in {200, 201}
            except httpx.TransportError:
                return False

        until(is_taken)
        self.sent.append(number)
        return True
