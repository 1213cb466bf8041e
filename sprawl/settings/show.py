"""Format settings for ``-help``, ``-printConfig`` and the startup log, with secrets masked.

The output of ``-printConfig`` is a settings file that configures the same node, except for secrets.
"""

from typing import Final

from sprawl.settings.kinds import Setting
from sprawl.settings.table import TABLE, Settings

USAGE = "usage: sprawl [-name=value ...]    sprawl -help lists every setting"

UNSET_DIFFERS: Final = frozenset(
    {"connections_max", "disk_enabled", "disk_max_size", "health_port", "s3_region"}
)
"""Settings that behave differently when unset than when set to their default value."""


def help_lines() -> list[str]:
    """Return the usage text and the flag, variables, default and bounds of each setting."""
    lines = [
        "usage: sprawl [-name=value ...]",
        "",
        "Start a node. Settings come from flags (-name value or -name=value, with one or two",
        "dashes), environment variables and the settings file, in that order of precedence.",
        "An empty value counts as unset. Sizes accept units (100MB, 1GiB), as do durations (45s, 7d).",
        "",
        "  -help, -h        show this help",
        "  -version         show the version",
        "  -printConfig     show the value and source of every setting, with secrets masked",
        "",
    ]
    for row in TABLE.values():
        lines += _help_of(row)
    return lines


def config_lines(settings: Settings) -> list[str]:
    """Format each setting as ``name = value  # origin``.

    A line is commented out if it is empty or secret, or if loading it would change behaviour.
    """
    lines = []
    for name, row in TABLE.items():
        value = getattr(settings, name)
        must_stay_unset = name in UNSET_DIFFERS and not settings.is_given(name)
        is_comment = value in ("", ()) or row.secret or name == "settings" or must_stay_unset
        mark = "# " if is_comment else ""
        lines.append(f"{mark}{row.key} = {row.show(value)}  # {settings.origin(name)}")
    return lines


def effective_lines(settings: Settings) -> list[str]:
    """Format the settings that differ from their defaults as ``name=value (origin)``."""
    return [
        f"{row.key}={row.show(getattr(settings, name))} ({settings.origin(name)})"
        for name, row in TABLE.items()
        if settings.is_given(name) and getattr(settings, name) != row.default
    ]


def changes(old: Settings, new: Settings) -> list[tuple[Setting, str, str]]:
    """Return the definition, old value and new value of each changed setting."""
    return [
        (row, row.show(getattr(old, name)), row.show(getattr(new, name)))
        for name, row in TABLE.items()
        if getattr(old, name) != getattr(new, name)
    ]


def _help_of(row: Setting) -> list[str]:
    head = f"-{row.flag}" if row.flag else row.variables[0]
    facts = []
    if row.default not in ("", ()):
        facts.append(f"default {row.show(row.default)}")
    if row.unit:
        facts.append(row.unit)
    if row.low is not None or row.high is not None:
        facts.append(_bounds(row))
    if row.choices:
        facts.append("one of " + ", ".join(row.choices))
    if row.reloadable:
        facts.append("reloaded by SIGHUP")
    lines = [f"  {head:<28} {row.help}"]
    if facts:
        lines.append(" " * 31 + "; ".join(facts))
    if row.inert:
        lines.append(" " * 31 + f"no effect: {row.inert}")
    if row.flag:
        lines.append(" " * 31 + ", ".join(row.variables))
    elif len(row.variables) > 1:
        lines.append(" " * 31 + "or " + ", ".join(row.variables[1:]))
    return lines


def _bounds(row: Setting) -> str:
    low = "" if row.low is None else str(int(row.low))
    high = "" if row.high is None else str(int(row.high))
    return f"at least {low}" if not high else f"{low} to {high}"
