"""Mocks and web frameworks inspect signatures, which evaluates their annotations."""

import importlib
import inspect
import pkgutil

import pytest

from sprawl import client, testing

MODULES = [
    module.name
    for package in (client, testing)
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}.")
]


def definitions_of(module):
    for value in list(vars(module).values()):
        if getattr(value, "__module__", None) == module.__name__:
            yield value
            for member in vars(value).values() if inspect.isclass(value) else ():
                yield getattr(member, "fget", getattr(member, "__func__", member))


@pytest.mark.parametrize("name", [*MODULES, "sprawl.streams"])
def test_annotations_can_be_evaluated(name):
    for value in definitions_of(importlib.import_module(name)):
        if inspect.isfunction(value) or inspect.isclass(value):
            assert isinstance(inspect.get_annotations(value), dict)
