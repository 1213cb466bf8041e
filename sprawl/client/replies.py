"""Request and reply: return a handler's result to the client that published the message.

The requester generates a secret, and publishes its SHA-256 hash as the reply id. A worker stores
the reply under that id, and a node returns it only in exchange for the secret.
"""

import base64
import hashlib
import json
import re
import secrets
from dataclasses import replace
from typing import Any, Final

import msgspec

from sprawl.client import bounds
from sprawl.client._values import topic_name
from sprawl.client.caller import Caller
from sprawl.client.encryption import Encryption
from sprawl.client.http import Request
from sprawl.client.message import Message
from sprawl.client.urls import path_segment
from sprawl.client.validation import encode_json
from sprawl.errors import BadAnswer, HandlerFailed, Timeout, TooLarge
from sprawl.limits import REASON_LENGTH_MAX, REPLY_BYTES_MAX

REPLY_HEADER: Final = "sprawl-reply-to"
"""Its value is ``TOPIC/ID``. A copy of the message in another topic is not a request."""

_RAW_HEADER: Final = REPLY_HEADER.encode()
_REPLY_ID: Final = re.compile(r"[0-9a-f]{64}")
_JSON_HEADERS: Final = (("Content-Type", "application/json"),)


class ReplyAddress:
    """The secret of one request, and the value of its ``REPLY_HEADER``."""

    def __init__(self, topic: str) -> None:
        self.topic: Final = topic
        self.secret: Final = secrets.token_hex(32)
        self.header: Final = (
            f"{topic_name(topic)}/{hashlib.sha256(self.secret.encode()).hexdigest()}"
        )


def reply_id_of(message: Message) -> str | None:
    """Return the id under which to reply to a message, or None if it is not a request."""
    for name, value in message.raw_headers:
        if name.lower() == _RAW_HEADER:
            return parse_reply_id(value.decode(errors="replace"), message.topic)
    return None


def parse_reply_id(header_value: str, topic: str) -> str | None:
    """Return the reply id in a ``REPLY_HEADER``, or None if it is malformed or for another topic."""
    reply_topic, _, reply_id = header_value.rpartition("/")
    return reply_id if reply_topic == topic and _REPLY_ID.fullmatch(reply_id) else None


class Replies:
    """Encodes, sends and receives the replies of one client."""

    def __init__(self, caller: Caller, encryption: Encryption | None) -> None:
        self._caller = caller
        self._encryption = encryption

    def encode_result(self, result: object, noun: str = "reply") -> bytes:
        """Encode what a handler returned. Raise ``TypeError`` or ``TooLarge`` if impossible."""
        return encode_value(result, self._encryption, noun)

    def encode_error(self, error_type: str, text: str) -> bytes:
        """Encode a handler's failure."""
        text = text[:REASON_LENGTH_MAX].encode(errors="backslashreplace").decode()
        return _seal({"error": {"type": error_type, "message": text}}, self._encryption, "reply")

    async def send(self, topic: str, reply_id: str, reply: bytes) -> None:
        """Store an encoded reply for the requester."""
        request = Request("PUT", f"{_path(topic)}/{reply_id}", _JSON_HEADERS, reply)
        await self._caller.call_alone(request)

    async def receive(self, address: ReplyAddress) -> Any:
        """Wait indefinitely for a reply, and return its result or raise ``HandlerFailed``."""
        body = msgspec.json.encode({"secret": address.secret, "wait_s": bounds.REPLY_POLL_S})
        request = Request(
            "POST", f"{_path(address.topic)}:receive", _JSON_HEADERS, body, is_idempotent=True
        )
        retry = replace(self._caller.retry, tries_max=1_000_000, timeout_s=bounds.RECONNECT_S_MAX)
        wait_s = bounds.REPLY_POLL_S + self._caller.answer_timeout_s
        while True:
            response = await self._caller.call_alone(request, retry=retry, answer_timeout_s=wait_s)
            try:
                if (reply := json.loads(response.body)["reply"]) is not None:
                    return self.decode(reply)
            except (ValueError, KeyError, TypeError) as error:
                raise BadAnswer(f"invalid reply from {address.topic}: {error!r}") from error

    def decode(self, reply: dict[str, Any]) -> Any:
        """Return the value of a reply or a stored result, or raise ``HandlerFailed``."""
        if self._encryption is not None:
            # Decryption rejects a plaintext reply, unless the client allows plaintext.
            is_encrypted = "encrypted" in reply
            data = base64.b64decode(reply["encrypted"]) if is_encrypted else encode_json(reply)
            reply = json.loads(self._encryption.decrypt(data))
        elif "encrypted" in reply:
            raise BadAnswer("the reply is encrypted, but this client has no encryption keys")
        if "error" in reply:
            error_type, text = str(reply["error"]["type"]), str(reply["error"]["message"])
            raise HandlerFailed(
                f"{error_type}: {text}", members={"error_type": error_type, "error_message": text}
            )
        return base64.b64decode(reply["base64"]) if "base64" in reply else reply["json"]


def encode_value(value: object, encryption: Encryption | None, noun: str) -> bytes:
    """Encode bytes or a JSON value in the form of a reply. ``noun`` names it in an error."""
    if isinstance(value, bytes | bytearray | memoryview):
        return _seal({"base64": base64.b64encode(value).decode()}, encryption, noun)
    return _seal({"json": value}, encryption, noun)


def _seal(reply: dict[str, object], encryption: Encryption | None, noun: str) -> bytes:
    body = encode_json(reply)
    if encryption is not None:
        body = msgspec.json.encode({"encrypted": encryption.encrypt(body)})
    if len(body) > REPLY_BYTES_MAX:
        raise TooLarge(f"{noun} of {len(body)} bytes exceeds the limit of {REPLY_BYTES_MAX}")
    return body


def no_reply_error(topic: str, timeout_s: float, message_id: str | None) -> Timeout:
    """Return the error of a request that timed out. ``message_id`` is None without a receipt."""
    detail = f"no reply from {topic} within {timeout_s:g} s; a worker may still handle the message"
    return Timeout(detail, members={} if message_id is None else {"id": message_id})


def _path(topic: str) -> str:
    return f"/v1/topics/{path_segment(topic, 'topic name')}/replies"
