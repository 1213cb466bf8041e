"""Format settings for ``-help``, ``-printConfig`` and the startup log, with secrets masked.

The output of ``-printConfig`` is a settings file that configures the same node, except for secrets.
"""

from typing import Final

from sprawl.settings.kinds import Setting
from sprawl.settings.table import TABLE, Settings

USAGE = "usage: sprawl [-name=value ...]    sprawl -help lists the common settings"

UNSET_DIFFERS: Final = frozenset(
    {
        "bootstrap_expect",
        "connections_max",
        "disk_enabled",
        "disk_max_size",
        "disk_to_cloud_size",
        "health_port",
        "http_addr",
        "memory_max_size",
        "s3_region",
        "topics_max",
    }
)
"""Settings that behave differently when unset than when set to their default value."""

# A placeholder and a short description for each setting that ``-help`` lists.
_COMMON_SETTINGS: Final = {
    "http_port": ("PORT", "HTTP API and web console"),
    "http_addr": ("ADDRESS", "0.0.0.0 opens an unsecured node to other hosts"),
    "kafka_port": ("PORT", "accept Kafka clients, usually on 9092"),
    "bind_port": ("PORT", "traffic between nodes"),
    "seeds": ("HOST:PORT,...", "join the cluster of these nodes, by their -bindPort"),
    "disk_storage_path": ("DIR", "data directory (default ./data/<bindPort>)"),
    "storage_type": ("TYPE", "memory, disk or s3 (default disk)"),
    "disk_max_size": ("SIZE", "limit the data on disk, such as 50GiB"),
    "processes": ("N", "use N cores"),
    "auth_file": ("FILE", "require tokens; see sprawlctl secure init"),
    "settings": ("FILE", "read settings from a TOML file"),
    "log_level": ("LEVEL", "debug, info, warning or error"),
}

# Each section of ``-helpAll`` runs from the named setting to the next section, in table order.
_SECTION_BY_FIRST_SETTING: Final = {
    "bind_addr": "Addresses and ports",
    "processes": "Processes and replica placement",
    "node_id": "Identity and files",
    "storage_type": "Memory and disk",
    "cloud_enabled": "Cloud tier",
    "auto_create_topics": "Topics, webhooks and limits",
    "auth_file": "Authentication",
    "tls_cert": "TLS and browsers",
    "audit_file": "Logs",
    "insecure": "Traffic between nodes",
    "enable_ai": "Load predictor",
}

_HEADING: Final = ("usage: sprawl [-name=value ...]", "")
_ACTIONS: Final = (
    ("-help, -h", "show the common settings"),
    ("-helpAll", "show every setting with its environment variable"),
    ("-printConfig", "show each setting's value and source, without secrets"),
    ("-version", "show the version"),
)


def help_lines() -> list[str]:
    """Return the usage text with examples and the common settings."""
    lines = [
        *_HEADING,
        "Start a Sprawl node. Use sprawlctl to publish, read and manage.",
        "",
        "Examples:",
        _help_row("sprawl", "one node at http://localhost:8080"),
        _help_row("sprawl -kafkaPort=9092", "the same, also for Kafka clients"),
        "  sprawl -bindPort=7947 -httpPort=8082 -seeds=127.0.0.1:7946",
        _help_row("", "a second node that joins the first"),
        "",
        "Common settings:",
    ]
    for name, (placeholder, text) in _COMMON_SETTINGS.items():
        row = TABLE[name]
        has_default = row.default and name not in UNSET_DIFFERS
        default = f" (default {row.default})" if has_default else ""
        lines.append(_help_row(f"-{row.flag}={placeholder}", text + default))
    return [*lines, "", "More:", *(_help_row(*action) for action in _ACTIONS[1:])]


def full_help_lines() -> list[str]:
    """Return the flag, variables, default and bounds of each setting, in sections."""
    lines = [
        *_HEADING,
        "Start a node. Settings come from flags (-name value or -name=value, with one or two",
        "dashes), environment variables and the settings file, in that order of precedence.",
        "An empty value counts as unset. Sizes accept units (100MB, 1GiB), as do durations (45s, 7d).",
        "",
        *(_help_row(*action) for action in _ACTIONS),
    ]
    for name, row in TABLE.items():
        if section := _SECTION_BY_FIRST_SETTING.get(name):
            lines += ["", f"{section}:"]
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


def _help_row(usage: str, text: str) -> str:
    return f"  {usage:<24} {text}"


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
    if row.flag:
        lines.append(" " * 31 + ", ".join(row.variables))
    elif len(row.variables) > 1:
        lines.append(" " * 31 + "or " + ", ".join(row.variables[1:]))
    return lines


def _bounds(row: Setting) -> str:
    low = "" if row.low is None else str(int(row.low))
    high = "" if row.high is None else str(int(row.high))
    return f"at least {low}" if not high else f"{low} to {high}"
