"""List error codes, settings, sprawlctl commands and the Python API. See ``public_names``.

The generator runs this file with the modules of the release.
"""

import inspect
import re
import sys
from annotationlib import Format, get_annotations
from functools import reduce
from importlib import import_module
from typing import Unpack, get_args, get_origin, is_typeddict

import click

from sprawl import errors
from sprawl.cli.ctl.app import root
from sprawl.settings import table

_MODULES = (
    "sprawl.client",
    "sprawl.client.backend",
    "sprawl.client.encryption",
    "sprawl.client.final_failure",
    "sprawl.client.sync",
    "sprawl.errors",
    "sprawl.outbox",
    "sprawl.streams",
    "sprawl.testing",
)
# Public classes refer to these, but no page describes them.
_INTERNAL_CLASSES = (
    "Address",
    "Batch",
    "Collector",
    "Lease",
    "LoopCaller",
    "Part",
    "Retry",
    "Ticket",
    "TokenSource",
)
# These come with `--nodes` or `--output`, so they are pinned once instead of for each command.
_SHARED_OPTIONS = (
    "-n",
    "-o",
    "--token",
    "--token-file",
    "--ca-file",
    "--cert-file",
    "--key-file",
    "--proxy",
    "--context",
)
_PROTOCOLS = ("__aenter__", "__aiter__", "__await__", "__bool__", "__enter__", "__iter__")


def _commands(command, words=()):
    """A subcommand is named with its parents, as in `topic create`."""
    path = f"sprawlctl `{' '.join(words)}`" if words else "sprawlctl"
    yield path
    arguments = [one for one in command.params if isinstance(one, click.Argument)]
    yield from (f"{path} argument {index}" for index in range(len(arguments)))
    for option in command.params:
        if isinstance(option, click.Option):
            for name in (*option.opts, *option.secondary_opts):
                line = f"{'sprawlctl option' if name in _SHARED_OPTIONS else path} `{name}`"
                yield line
                if name == option.opts[0]:
                    yield from (f"{line} `{one}`" for one in getattr(option.type, "choices", ()))
            if option.envvar:
                yield f"variable `{option.envvar}`"
    for name, child in getattr(command, "commands", {}).items():
        yield from _commands(child, (*words, name))


def _signature(function, path, implied):
    declared = inspect.signature(function, annotation_format=Format.FORWARDREF).parameters.values()
    parameters = [
        one
        for one in declared
        if one.name != "self" and one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)
    ]
    for one in declared:
        if get_origin(one.annotation) is Unpack:
            yield from (f"{path}(`{key}`)" for key in _members(*get_args(one.annotation)))
    for index, one in enumerate(parameters):
        position = "" if one.kind is one.KEYWORD_ONLY else f"{index}: "
        yield f"{path}({position}`{one.name}`)"
    required = sum(one.default is one.empty for one in parameters)
    kind = "coroutine" if inspect.iscoroutinefunction(function) else "call"
    for count in range(required, required + (10 if implied else 1)):
        yield f"{path} {kind} with at most {count} required"


def _members(owner):
    """Return a class's public attributes, including those that only its instances have."""
    names = {*get_annotations(owner, format=Format.STRING)}
    if not is_typeddict(owner):
        for base in owner.__mro__:
            if base.__module__.startswith("sprawl."):
                names |= {*vars(base), *vars(base).get("__static_attributes__", ())}
    return {
        name: inspect.getattr_static(owner, name, None)
        for name in names
        if not name.startswith("_") or name in _PROTOCOLS
    }


def _annotated_classes(value):
    """Yield the client's classes that the annotations of a class or function name."""
    scope = vars(sys.modules[value.__module__])
    for text in get_annotations(value, format=Format.STRING).values():
        for name in re.findall(r"[\w.]+", text):
            module, _, attribute = name.rpartition(".")
            first, *rest = name.split(".")
            in_scope = reduce(lambda owner, one: getattr(owner, one, None), rest, scope.get(first))
            found = getattr(sys.modules.get(module), attribute, None) or in_scope
            if inspect.isclass(found) and found.__module__.startswith("sprawl.client"):
                yield found


def _classes(exported, implied):
    """Describe these classes and those that they accept or return, wherever they are defined."""
    pending, seen = list(exported), set()
    while pending:
        if (owner := pending.pop()) in seen or owner.__name__ in _INTERNAL_CLASSES:
            continue
        seen.add(owner)
        pending += _annotated_classes(owner)
        label = f"python {'sync ' * ('.sync' in owner.__module__)}{owner.__name__}"
        for name, member in _members(owner).items():
            path = f"{label}.{name}" if name in _PROTOCOLS else f"{label}.`{name}`"
            yield path
            function = getattr(member, "fget", None) or getattr(member, "__func__", member)
            if inspect.isfunction(function):
                pending += _annotated_classes(function)
                if not isinstance(member, property) and name not in _PROTOCOLS:
                    yield from _signature(getattr(owner, name), path, implied)


def _modules(implied):
    classes = []
    for module in map(import_module, _MODULES):
        defined = (
            name
            for name, value in vars(module).items()
            if not name.startswith("_")
            and getattr(value, "__module__", module.__name__) == module.__name__
            and not inspect.ismodule(value)
        )
        for name in getattr(module, "__all__", defined):
            value, path = getattr(module, name), f"python {module.__name__}.`{name}`"
            yield path
            if inspect.isclass(value) and issubclass(value, Exception):
                yield from (f"{path} extends {base.__name__}" for base in value.__mro__[1:-3])
            elif inspect.isfunction(value) or inspect.isfunction(getattr(value, "__init__", None)):
                yield from _signature(value, path, implied)
            if inspect.isclass(value) and (module is not errors or value is errors.SprawlError):
                classes.append(value)
    yield from _classes(classes, implied)


def python_names(*, implied):
    """Yield the lines. ``implied`` adds those of stricter signatures."""
    for error in errors.REGISTRY.values():
        yield f"error `{error.code}` {error.status}"
    for row in table.TABLE.values():
        if row.flag:
            yield f"flag `-{row.flag}`"
        yield from (f"variable `{name}`" for name in row.variables)
    yield from (f"variable `{name}`" for name in table.FOREIGN)
    yield from _commands(root)
    yield from _modules(implied)
    plugin = vars(import_module("sprawl.testing.plugin"))
    yield from (f"fixture `{name}`" for name in plugin if name.startswith("sprawl_"))
    aliases = import_module("sprawl.celery").TRANSPORT_ALIASES
    yield from (f"celery scheme `{name}`" for name in aliases if name.startswith("sprawl"))


if __name__ == "__main__":
    sys.stdout.write("\n".join(python_names(implied=False)))
