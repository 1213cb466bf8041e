"""Import the application that the command names."""

import importlib
import logging
import os
import sys
import traceback

from sprawl.tasks.app import App


class StartError(Exception):
    """The worker cannot start. The text is complete, with any traceback of the application."""


def load_application(name: str) -> App:
    """Return the ``App`` that ``MODULE:ATTRIBUTE`` names. The default attribute is ``app``."""
    module_name, _, attribute = name.partition(":")
    attribute = attribute or "app"
    if not all(part.isidentifier() for part in (*module_name.split("."), attribute)):
        raise StartError(f"{name!r} is not of the form MODULE:ATTRIBUTE, such as shop.tasks:app")
    if (directory := os.getcwd()) not in sys.path:  # noqa: PTH109
        sys.path.insert(0, directory)
    try:
        module = importlib.import_module(module_name)
    except (Exception, SystemExit) as error:
        if isinstance(error, ModuleNotFoundError) and f"{module_name}.".startswith(
            f"{error.name}."
        ):
            raise StartError(f"no module {error.name} in {directory} or on Python's path") from None
        raise StartError(f"cannot import {module_name}:\n{_format_import_error(error)}") from error
    app = getattr(module, attribute, None)
    if not isinstance(app, App):
        found = [key for key, value in vars(module).items() if isinstance(value, App)]
        advice = f"use {module_name}:{found[0]}" if found else 'define one with App("NAME")'
        raise StartError(f"{module_name} has no sprawl.tasks.App named {attribute}; {advice}")
    return app


def _format_import_error(error: BaseException) -> str:
    """Format a traceback without the frames that lead to the application."""
    report = traceback.TracebackException.from_exception(error)
    own_files = (__file__, importlib.__file__, "<frozen importlib")
    report.stack[:] = [frame for frame in report.stack if not frame.filename.startswith(own_files)]
    return "".join(report.format()).rstrip()


def configure_logging(level: str) -> None:
    """Log to standard error, unless the application has configured logging."""
    logging.basicConfig(
        level=level.upper(), format="%(asctime)s %(levelname)s [%(process)d] %(message)s"
    )
