"""Derive the methods of the blocking client from those of the asyncio client.

A derived method has the signature and the docstring of the original. Its class keeps the event loop
in ``_loop``, and the asyncio object in ``_api``.
"""

import functools
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from types import GenericAlias
from typing import Any, Concatenate, ParamSpec, TypeVar, get_args

_P = ParamSpec("_P")
_T = TypeVar("_T")


def blocking(
    method: Callable[Concatenate[Any, _P], Coroutine[Any, Any, _T]],
) -> Callable[Concatenate[Any, _P], _T]:
    """Return a method that runs a coroutine method and waits for its result."""

    @functools.wraps(method)
    def call(self: Any, /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        result: _T = self._loop.call(getattr(self._api, method.__name__)(*args, **kwargs))
        return result

    return call


def blocking_iterator(
    method: Callable[Concatenate[Any, _P], AsyncIterator[_T]],
) -> Callable[Concatenate[Any, _P], Iterator[_T]]:
    """Return a method that iterates lazily over the items of an asynchronous generator method."""

    @functools.wraps(method)
    def iterate(self: Any, /, *args: _P.args, **kwargs: _P.kwargs) -> Iterator[_T]:
        items: Iterator[_T] = self._loop.each(getattr(self._api, method.__name__)(*args, **kwargs))
        return items

    signature = inspect.signature(method)
    returned = GenericAlias(Iterator, get_args(signature.return_annotation))
    iterate.__signature__ = signature.replace(return_annotation=returned)  # type: ignore[attr-defined]
    return iterate
