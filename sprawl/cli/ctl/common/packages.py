"""Name the package that a command needs beyond those of ``sprawl-client``."""

from collections.abc import Callable
from functools import wraps
from importlib.util import find_spec

import click


def require_node() -> None:
    """Fail the current command unless the node's package is installed."""
    _require("sprawl.node", "the sprawl-node package; install its wheel")


def require_cryptography() -> None:
    """Fail the current command unless ``cryptography`` is installed."""
    _require("cryptography", "the cryptography package; install the client's encryption extra")


def require_mirror_extra() -> None:
    """Fail the current command unless the node's package and its Kafka client are installed."""
    require_node()
    _require("confluent_kafka", "the mirror extra: run pip install 'confluent-kafka>=2.15,<3'")


def needs_node[**P](command: Callable[P, None]) -> Callable[P, None]:
    """Call ``require_node`` before a command and the decorators below this one."""

    @wraps(command)
    def checked(*args: P.args, **kwargs: P.kwargs) -> None:
        require_node()
        command(*args, **kwargs)

    return checked


def _require(module: str, package: str) -> None:
    if find_spec(module) is None:
        path = click.get_current_context().command_path
        raise click.ClickException(f"{path} needs {package}")
