"""Derive the methods of the blocking client from those of the asyncio client.

A derived method has the signature and the docstring of the original. Its class keeps the event loop
in ``_loop``, and the asyncio object in ``_api``.
"""

import inspect
from annotationlib import Format, annotations_to_string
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

    _describe(call, method, lambda result: result)
    return call


def blocking_iterator[**P, T](
    method: Callable[Concatenate[Any, P], AsyncIterator[T]],
) -> Callable[Concatenate[Any, P], Iterator[T]]:
    """Return a method that iterates lazily over the items of an asynchronous generator method."""

    def iterate(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        items: Iterator[T] = self._loop.each(getattr(self._api, method.__name__)(*args, **kwargs))
        return items

    _describe(iterate, method, lambda items: GenericAlias(Iterator, get_args(items)))
    return iterate


class _Description:
    """Computes a derived method's signature on request, because its annotations import modules."""

    def __init__(
        self, original: Callable[..., object], convert_result: Callable[[Any], object]
    ) -> None:
        self._original = original
        self._convert_result = convert_result

    @property
    def __signature__(self) -> inspect.Signature:
        found = inspect.signature(self._original)
        return found.replace(return_annotation=self._convert_result(found.return_annotation))

    def annotate(self, annotation_format: Format, /) -> dict[str, Any]:
        """Return the annotations, as an ``__annotate__`` function does."""
        found = {**self._original.__annotations__, "return": self.__signature__.return_annotation}
        return annotations_to_string(found) if annotation_format == Format.STRING else found


def _describe(
    derived: Any, original: Callable[..., object], convert_result: Callable[[Any], object]
) -> None:
    """Give a derived method the name, docstring and parameters of the original.

    ``functools.wraps`` would set ``__wrapped__`` to the original. Tools that follow it, such as
    ``Mock(spec=...)``, would then treat the method as a coroutine function.
    """
    derived.__name__, derived.__qualname__ = original.__name__, original.__qualname__
    derived.__doc__ = original.__doc__
    derived.__wrapped__ = description = _Description(original, convert_result)
    derived.__annotate__ = description.annotate
