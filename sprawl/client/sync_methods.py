"""Derive the methods of the blocking client from those of the asyncio client.

A derived method has the signature and the docstring of the original. Its class keeps the event loop
in ``_loop``, and the asyncio object in ``_api``.
"""

import inspect
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from types import GenericAlias
from typing import Any, Concatenate, get_args


def blocking[**P, T](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """Return a method that runs a coroutine method and waits for its result."""

    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        result: T = self._loop.call(getattr(self._api, method.__name__)(*args, **kwargs))
        return result

    _describe(call, method, inspect.signature(method).return_annotation)
    return call


def blocking_iterator[**P, T](
    method: Callable[Concatenate[Any, P], AsyncIterator[T]],
) -> Callable[Concatenate[Any, P], Iterator[T]]:
    """Return a method that iterates lazily over the items of an asynchronous generator method."""

    def iterate(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        items: Iterator[T] = self._loop.each(getattr(self._api, method.__name__)(*args, **kwargs))
        return items

    item_types = get_args(inspect.signature(method).return_annotation)
    _describe(iterate, method, GenericAlias(Iterator, item_types))
    return iterate


def _describe(derived: Any, original: Callable[..., object], return_type: object) -> None:
    """Give a derived method the name, docstring and parameters of the original.

    ``functools.wraps`` would also set ``__wrapped__``. Tools that follow it, such as ``Mock(spec=...)``,
    would then treat the method as a coroutine function.
    """
    derived.__name__, derived.__qualname__ = original.__name__, original.__qualname__
    derived.__doc__ = original.__doc__
    derived.__annotations__ = {**original.__annotations__, "return": return_type}
    derived.__signature__ = inspect.signature(original).replace(return_annotation=return_type)
