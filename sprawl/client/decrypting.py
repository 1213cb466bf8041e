"""Decrypt pages of messages so that one failure does not affect the other messages."""

import asyncio
from collections import deque
from collections.abc import Iterable
from typing import Final

from sprawl.client._logging import get_logger
from sprawl.client.encryption import Encryption
from sprawl.client.lease import LeasedMessage
from sprawl.client.message import Message
from sprawl.errors import DecryptionFailed

_log: Final = get_logger(__name__)


class EncryptedPage:
    """The messages that a reader has fetched but not yet decrypted.

    A failed message stays in ``messages`` until the application reads again. A cursor saved after
    the error therefore resumes at that message.
    """

    def __init__(self, encryption: Encryption) -> None:
        encryption.check_consumer()
        self.messages: Final[deque[Message]] = deque()
        self._encryption = encryption
        self._is_head_reported = False

    def decrypt_into(self, ready: deque[Message]) -> None:
        """Move messages to ``ready`` up to the next failure. Raise it if no message precedes it."""
        if self._is_head_reported:
            self._is_head_reported = False
            self.messages.popleft()
        while self.messages:
            try:
                ready.append(self._encryption.decrypt_message(self.messages[0]))
            except DecryptionFailed:
                if ready:
                    return
                self._is_head_reported = True
                raise
            self.messages.popleft()


def decrypt_or_nack(
    encryption: Encryption, subscription: str, messages: Iterable[LeasedMessage]
) -> list[LeasedMessage]:
    """Return the messages that can be decrypted. Log and nack the others."""
    decrypted = []
    for message in messages:
        message.lease.is_confidential = True
        try:
            decrypted.append(encryption.decrypt_message(message))
        except DecryptionFailed as error:
            _log.warning("Subscription %s nacked a message: %s", subscription, error.detail)
            # Ignore a failed nack: the message is redelivered when its lease expires.
            message.nack(reason=error.detail).add_done_callback(asyncio.Future.exception)
    return decrypted
