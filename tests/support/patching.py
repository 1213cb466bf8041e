"""Checks that a planted bug replaces attributes that exist."""

from collections.abc import Callable, Mapping
from inspect import getattr_static, isclass, ismodule

Change = tuple[object, str, object]
"""A class or module, the name of an attribute, and its value before the patch."""


def patch_existing(patch: Callable[[], object], namespace: Mapping[str, object]) -> list[Change]:
    """Run ``patch``, and return its changes to the project's classes and modules in ``namespace``.

    Raises AttributeError if it adds an attribute, because no code would use that attribute.
    """
    targets = [
        value
        for value in namespace.values()
        if (ismodule(value) and value.__name__.startswith(("sprawl", "tests")))
        or (isclass(value) and value.__module__.startswith(("sprawl", "tests")))
    ]
    before = [{name: getattr_static(one, name, None) for name in dir(one)} for one in targets]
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
