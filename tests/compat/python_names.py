"""List error codes, settings, sprawlctl commands and client signatures, one fact per line.

A compatible change only adds lines. The generator also runs this file against the release.
"""

import inspect
import pkgutil
import re
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import is_typeddict

import click

from sprawl import client, errors
from sprawl.cli.ctl.app import root
from sprawl.settings.table import IGNORED, TABLE

# A client module that is newer than 0.2.0 is private, except for these classes, which the documented
# methods accept or return.
_PUBLIC_CLASSES = {
    "sprawl.client._jobs": (
        "Diagnosis",
        "MessageSummary",
        "Promotion",
        "StateCounts",
        "SubscriptionPromotion",
        "WorkerLease",
        "WorkerList",
        "WorkerSummary",
    ),
    "sprawl.client.cancellation": ("Cancellation", "SubscriptionCancellation"),
    "sprawl.client.schedules": (
        "ScheduleDetails",
        "ScheduleOptions",
        "ScheduleSummary",
        "Schedules",
    ),
    "sprawl.client.sync_schedules": ("Schedules",),
    "sprawl.client.transaction": ("BlockingTransaction", "Transaction"),
}


def _commands(command, path):
    yield path
    arguments = [one for one in command.params if isinstance(one, click.Argument)]
    yield from (f"{path} argument {index}" for index in range(len(arguments)))
    for option in command.params:
        if isinstance(option, click.Option):
            yield from (f"{path} {name}" for name in (*option.opts, *option.secondary_opts))
            for choice in getattr(option.type, "choices", ()):
                yield f"{path} {option.opts[0]}={choice}"
            if option.envvar:
                yield f"variable {option.envvar}"
    for name, child in getattr(command, "commands", {}).items():
        yield from _commands(child, f"{path} {name}")


def _signature(function, path, implied):
    try:
        parameters = inspect.signature(function).parameters.values()
    except ValueError:
        # Some extension types have no signature.
        return
    required = 0
    for index, one in enumerate(parameters):
        if one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD):
            yield f"{path}({one.kind.description})"
            continue
        line = f"{path}({'keyword' if one.kind is one.KEYWORD_ONLY else index}: {one.name})"
        is_required = one.default is one.empty
        required += is_required
        if is_required or implied:
            yield line
        if not is_required:
            yield f"{line} optional"
    suffix = " async" if inspect.iscoroutinefunction(function) else ""
    for count in range(required, (len(parameters) if implied else required) + 1):
        yield f"{path} requires at most {count}{suffix}"


def _definition(value, path, implied):
    yield path
    is_error = inspect.isclass(value) and issubclass(value, Exception)
    if implied or not is_error or "__init__" in vars(value):
        yield from _signature(value, path, implied)
    if is_error:
        yield from (f"{path} extends {base.__name__}" for base in value.__mro__[1:-3])
    if inspect.isclass(value):
        for name in dir(value) if implied else vars(value):
            if not name.startswith("_") or name in ("__aenter__", "__aiter__", "__await__"):
                # Data attributes are public only on errors and on the exported classes.
                if is_error or value.__name__ in client.__all__ or "testing" in path:
                    yield f"{path}.{name}"
                if inspect.isroutine(member := getattr(value, name, None)):
                    yield from _signature(member, f"{path}.{name}", implied)


def _members(value, path, implied):
    """Describe a class that only the client instantiates, including its inherited members."""
    yield path
    for name in value.__annotations__ if is_typeddict(value) else dir(value):
        if not name.startswith("_") or name in ("__aenter__", "__enter__", "__bool__"):
            yield f"{path}.{name}"
            if inspect.isfunction(member := getattr(value, name, None)):
                yield from _signature(member, f"{path}.{name}", implied)


def _fully_pinned_modules():
    """Return the client modules of 0.2.0, in which every definition is pinned."""
    names = (Path(__file__).with_name("frozen") / "0.2.0/python-names.txt").read_text()
    return set(re.findall(r"^sprawl\.client\.[a-z_]+", names, re.MULTILINE))


def python_names(*, implied):
    """Yield the lines. ``implied`` adds re-exports, base class members and stricter signatures."""
    for error in errors.REGISTRY.values():
        yield f"error {error.code} {error.status}"
    for row in TABLE.values():
        if row.flag:
            yield f"flag -{row.flag}"
        yield from (f"variable {name}" for name in row.variables)
    yield from (f"variable {name}" for name in IGNORED)
    yield from _commands(root, "sprawlctl")
    submodules = pkgutil.iter_modules(client.__path__, "sprawl.client.")
    pinned = {errors.__name__, client.__name__, *_fully_pinned_modules()}
    for module in (errors, client, *(import_module(one.name) for one in submodules)):
        if module.__name__ in ("sprawl.client", "sprawl.client.sync"):
            yield from (
                f"{module.__name__} exports {name}" for name in getattr(module, "__all__", ())
            )
        for name in _PUBLIC_CLASSES.get(module.__name__, ()):
            yield from _members(getattr(module, name), f"{module.__name__}.{name}", implied)
        if not implied and module.__name__ not in pinned:
            continue
        for name, value in vars(module).items():
            if name.startswith("_") or not (inspect.isclass(value) or inspect.isfunction(value)):
                continue
            if implied or module is client or value.__module__ == module.__name__:
                yield from _definition(value, f"{module.__name__}.{name}", implied)
    # Version 0.1.0 has none of these modules.
    if find_spec("sprawl.streams"):
        for module in map(import_module, ("sprawl.streams", "sprawl.testing")):
            for name in module.__all__:
                yield from _definition(getattr(module, name), f"{module.__name__}.{name}", implied)
        plugin = vars(import_module("sprawl.testing.plugin"))
        yield from (f"fixture {name}" for name in plugin if name.startswith("sprawl_"))
    if find_spec("sprawl.celery"):
        aliases = import_module("sprawl.celery").TRANSPORT_ALIASES
        yield from (f"celery scheme {name}" for name in aliases if name.startswith("sprawl"))


if __name__ == "__main__":
    sys.stdout.write("\n".join(sorted(set(python_names(implied=False)))) + "\n")
