"""Import a module's exported names on first use."""

from collections.abc import Callable, Mapping

from sprawl.client import forking


def lazy_exports(
    namespace: dict[str, object], sources: Mapping[str, str]
) -> tuple[Callable[[str], object], Callable[[], list[str]]]:
    """Return the ``__getattr__`` and ``__dir__`` of a module.

    Assign them only if ``TYPE_CHECKING`` is false, and import the names otherwise. A type checker
    that sees ``__getattr__`` accepts any attribute.

    Args:
        namespace: The module's globals, in which an imported name is cached.
        sources: For each name, ``MODULE:ATTRIBUTE``, or ``MODULE`` for the module itself.
    """

    def get_attribute(name: str) -> object:
        if name not in sources:
            raise AttributeError(f"module {namespace['__name__']!r} has no attribute {name!r}")
        path, _, attribute = sources[name].partition(":")
        module = forking.import_safely(path)
        namespace[name] = getattr(module, attribute) if attribute else module
        return namespace[name]

    return get_attribute, lambda: sorted({*namespace, *sources})
