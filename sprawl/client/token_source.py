"""A bearer token that is read from a file or returned by a function, and renewed as it expires."""

import asyncio
import base64
import inspect
import json
import math
import os
import re
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final, Self

from sprawl.client import bounds
from sprawl.client._logging import get_logger
from sprawl.errors import NotAllowed, invalid_parameter
from sprawl.util.text import clean_value

TokenFunction = Callable[[], str | Awaitable[str]]
Token = str | os.PathLike[str] | TokenFunction
"""A token, the ``Path`` of a file that contains one, or a function that returns one."""

_log: Final = get_logger(__name__)
_FILE_BYTES_MAX: Final = 64 * 1024


class TokenSource:
    """Caches the current token of one client.

    Attributes:
        origin: The file or function that provides the token.
        value: The token to send, or empty before the first ``refresh``.

    Raises:
        InvalidRequest: The file cannot be read or has no valid token.
    """

    def __init__(self, origin: os.PathLike[str] | TokenFunction) -> None:
        self.origin: Final = Path(origin).absolute() if isinstance(origin, os.PathLike) else origin
        self.value = ""
        self._refresh_at_s = 0.0
        self._expires_s = math.inf
        self._is_rejected = False
        self._refresh_task: asyncio.Task[str | None] | None = None
        if isinstance(self.origin, Path):
            self._store(_read_file(self.origin))

    def __reduce__(self) -> tuple[type[Self], tuple[Path | TokenFunction]]:
        """Pickle the origin, but not the token."""
        return type(self), (self.origin,)

    @property
    def is_stale(self) -> bool:
        """Whether ``refresh`` should run before the next request."""
        return time.monotonic() >= self._refresh_at_s

    def invalidate(self) -> None:
        """Record that a node has rejected the token."""
        self._refresh_at_s, self._is_rejected = 0.0, True

    async def refresh(self) -> None:
        """Load a new token. A function runs in the background while the old token is valid.

        Raises:
            NotAllowed: Loading has failed, and there is no usable old token.
        """
        loop, task = asyncio.get_running_loop(), self._refresh_task
        if task is None or task.done() or task.get_loop() is not loop:
            task = self._refresh_task = loop.create_task(self._load(), name="token refresh")
        valid_s = self._expires_s - time.time()
        if callable(self.origin) and self.value and not self._is_rejected and valid_s > 0:
            self._refresh_at_s = time.monotonic() + min(valid_s, bounds.TOKEN_AGE_S_MIN)
            return
        # Concurrent requests share the task, so cancelling one of them must not cancel it.
        failure = await asyncio.shield(task)
        if failure is not None and (self._is_rejected or not self.value):
            raise NotAllowed(f"cannot get a token: {failure}", code="unauthenticated")

    async def _load(self) -> str | None:
        """Store a new token, or return the reason for the failure."""
        try:
            if isinstance(self.origin, Path):
                self._store(_read_file(self.origin))
            else:
                self._store(await _call_function(self.origin))
        except Exception as error:  # noqa: BLE001 - the application's function may raise anything
            failure = f"{type(error).__name__}: {error}"
            if self.value and not self._is_rejected:
                _log.warning("Cannot renew the token, so the old one stays in use: %s", failure)
                self._refresh_at_s = time.monotonic() + bounds.TOKEN_FILE_AGE_S_MAX
            return failure
        return None

    def _store(self, token: str) -> None:
        is_file = isinstance(self.origin, Path)
        age_s = bounds.TOKEN_FILE_AGE_S_MAX if is_file else bounds.TOKEN_FUNCTION_AGE_S_MAX
        if (expires_s := _jwt_expiry(token)) is not None:
            age_s = min(age_s, max((expires_s - time.time()) / 2, bounds.TOKEN_AGE_S_MIN))
        self._expires_s = math.inf if expires_s is None else expires_s
        self.value, self._is_rejected = token, False
        self._refresh_at_s = time.monotonic() + age_s


def clean_token(text: str) -> str:
    """Remove whitespace, quotes and a ``Bearer`` prefix. Raise ``InvalidRequest`` if invalid."""
    token = re.sub(r"(?i)^bearer +", "", clean_value(text))
    if not re.fullmatch(r"[!-~]*", token):
        raise invalid_parameter("invalid token: expected one word of printable ASCII characters")
    return token


def _read_file(path: Path) -> str:
    try:
        with path.open(encoding="utf-8-sig") as file:
            text = file.read(_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise invalid_parameter(f"cannot read the token file {path}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise invalid_parameter(
            f"the token file {path} is not valid UTF-8; save it as UTF-8"
        ) from None
    if len(text) > _FILE_BYTES_MAX:
        raise invalid_parameter(f"the token file {path} is larger than {_FILE_BYTES_MAX} bytes")
    if not (token := clean_token(text)):
        raise invalid_parameter(f"the token file {path} is empty")
    return token


async def _call_function(function: TokenFunction) -> str:
    async with asyncio.timeout(bounds.ANSWER_TIMEOUT_S):
        # A plain function usually makes a blocking request to an identity provider.
        is_async = inspect.iscoroutinefunction(function)
        result: object = function() if is_async else await asyncio.to_thread(function)
        if inspect.isawaitable(result):
            result = await result
    if not isinstance(result, str):
        raise TypeError(f"the token function must return str, not {type(result).__name__}")
    if not (token := clean_token(result)):
        raise invalid_parameter("the token function returned an empty string")
    return token


def _jwt_expiry(token: str) -> float | None:
    """Return the unverified ``exp`` claim, or None if the token is not a JWT with one."""
    try:
        _, claims, _ = token.split(".")
        return float(json.loads(base64.urlsafe_b64decode(claims + "=="))["exp"])
    except ValueError, KeyError, TypeError:
        return None
