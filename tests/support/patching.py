"""Checks that a planted bug replaces attributes that exist."""

from collections.abc import Callable, Mapping
from inspect import getattr_static, isclass, ismodule
from itertools import chain

Change = tuple[object, str, object]
"""A class or module, the name of an attribute, and its value before the patch."""


def patch_existing(patch: Callable[[], object], namespace: Mapping[str, object]) -> list[Change]:
    """Run ``patch``, and return its changes to the project's classes and modules in ``namespace``.

    The classes of those modules count too. Raises AttributeError if ``patch`` adds an attribute,
    because no code would use that attribute.
    """
    modules = [one for one in namespace.values() if ismodule(one) and _is_ours(one.__name__)]
    values = chain(namespace.values(), *(vars(module).values() for module in modules))
    classes = dict.fromkeys(one for one in values if isclass(one) and _is_ours(one.__module__))
    targets = [*modules, *classes]
    before = [
        {name: getattr_static(one, name, None) for name in dir(one)} | dict(vars(one))
        for one in targets
    ]
    patch()
    changes: list[Change] = []
    for target, originals in zip(targets, before, strict=True):
        for name, value in vars(target).items():
            if name not in originals:
                raise AttributeError(
                    f"the patch sets {target.__name__}.{name}, which does not exist"
                )
            if value is not originals[name] and (name == "__init__" or not name.startswith("__")):
                changes.append((target, name, originals[name]))
    return changes


def _is_ours(module_name: str) -> bool:
    return module_name.startswith(("sprawl", "tests"))
