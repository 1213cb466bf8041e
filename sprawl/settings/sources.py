"""Merge flags, environment variables and settings files by precedence.

Flag syntax follows Go's ``flag`` package. Invalid input raises a one-line ``SettingsError``, which
suggests the closest match for an unknown name.
"""

import io
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final

from sprawl.errors import SettingsError
from sprawl.limits import SETTINGS_FILE_BYTES_MAX
from sprawl.settings.kinds import NOT_A_BOOLEAN, Setting, Value, invalid_setting
from sprawl.settings.table import FOREIGN, TABLE, Origin, Settings
from sprawl.util.text import BOOLEANS, BYTE_ORDER_MARK, is_quoted

_COMMANDS: Final[Mapping[str, str]] = {
    "h": "help",
    "help": "help",
    "helpAll": "help_all",
    "help-all": "help_all",
    "help_all": "help_all",
    "version": "version",
    "printConfig": "print_config",
    "print-config": "print_config",
    "print_config": "print_config",
}
_SETTING_BY_FLAG: Final[Mapping[str, Setting]] = {
    spelling: row for row in TABLE.values() if row.flag for spelling in row.spellings
}
_SETTING_BY_KEY: Final[Mapping[str, Setting]] = {
    spelling: row for row in TABLE.values() for spelling in row.spellings
}
_SETTING_BY_VARIABLE: Final[Mapping[str, Setting]] = {
    variable: row for row in TABLE.values() for variable in row.variables
}
_LIST_KINDS: Final = ("list", "seeds", "hosts", "networks", "domains", "origins")
_NUMERIC_KINDS: Final = ("integer", "size", "bandwidth", "number", "percentage", "duration")
_KUBERNETES_SERVICE_VARIABLE_PATTERN: Final = re.compile(
    r"_SERVICE_HOST$|_SERVICE_PORT(_|$)|_PORT(_|$)"
)
_SERVICE_URL: Final = re.compile(r"(tcp|udp|sctp)://\S+:[0-9]+", re.ASCII)


@dataclass(frozen=True, slots=True)
class Invocation:
    """A parsed command line: the values of its flags and the actions it requests."""

    texts: Mapping[str, tuple[str, str]]
    """The unparsed value and the flag as typed, by setting name."""
    settings_files: tuple[str, ...] = ()
    """The unparsed value of each ``-settings`` flag."""
    warnings: tuple[str, ...] = ()
    asks_help: bool = False
    asks_help_all: bool = False
    asks_version: bool = False
    asks_print_config: bool = False


@dataclass(frozen=True, slots=True)
class Loaded:
    """Validated settings, with the warnings to log at startup."""

    settings: Settings
    warnings: tuple[str, ...] = ()


def parse_flags(argv: Iterable[str]) -> Invocation:
    """Parse Go-style flags. Repeated lists and settings files add up; otherwise the last value wins."""
    texts: dict[str, tuple[str, str]] = {}
    settings_files: list[str] = []
    warnings: list[str] = []
    asked: set[str] = set()
    rest = list(argv)
    while rest:
        word = rest.pop(0)
        name, has_value, text = _split_flag(word)
        if command := _COMMANDS.get(name):
            if not has_value or _flag_boolean(text, word):
                asked.add(command)
            continue
        row = _SETTING_BY_FLAG.get(name)
        if row is None:
            raise _unknown_name_error("flag", f"-{name}", (*_SETTING_BY_FLAG, *_COMMANDS), "-")
        if not has_value:
            text = _next_text(row, rest, f"-{name}")
        value = row.clean(text)
        earlier = row.clean(texts[row.name][0]) if row.name in texts else ""
        if row.name == "settings":
            if not value:
                continue
            settings_files.append(text)
        elif earlier and earlier != value:
            if value and row.kind in _LIST_KINDS:
                text = f"{earlier},{value}"
            else:
                warnings.append(f"-{name} is given more than once; only its last value is used")
        texts[row.name] = (text, f"-{name}")
    return Invocation(
        texts=MappingProxyType(texts),
        settings_files=tuple(settings_files),
        warnings=tuple(dict.fromkeys(warnings)),
        asks_help="help" in asked,
        asks_help_all="help_all" in asked,
        asks_version="version" in asked,
        asks_print_config="print_config" in asked,
    )


def load(
    invocation: Invocation,
    environment: Mapping[str, str],
    read_file: Callable[[str], bytes] | None = None,
) -> Loaded:
    """Resolve each setting from its flag, else its variables, else the files, else its default."""
    # The byte order mark of an env file can end up in the name of its first variable.
    environment = {name.removeprefix(BYTE_ORDER_MARK): text for name, text in environment.items()}
    warnings = list(invocation.warnings)
    values: dict[str, Value] = {}
    origins: dict[str, Origin] = {}
    empty_sources: dict[str, str] = {}

    def assign(row: Setting, text: str, origin: Origin) -> None:
        cleaned = row.clean(text)
        # Templates routinely leave variables empty, so those cause no warning.
        if not cleaned and origin.source != "environment":
            empty_sources.setdefault(row.name, origin.where)
        if cleaned and row.name not in origins:
            if empty := empty_sources.get(row.name):
                hint = "; the value none does" if row.kind == "seeds" else ""
                warnings.append(f"{empty} is empty, so it does not override {origin.where}{hint}")
            values[row.name] = row.parse(text, origin.where)
            origins[row.name] = origin
            if row.kind == "size" and _lacks_unit(cleaned):
                warnings.append(
                    f"{origin.where} is only {cleaned} bytes; add a unit, such as {cleaned}MB"
                )
            if origin.source == "environment" and (syntax := _env_file_syntax(row, cleaned)):
                warnings.append(f"{origin.where} contains {syntax}, used as part of the value")

    for name, (text, flag) in invocation.texts.items():
        assign(TABLE[name], text, Origin("flag", flag))
    for variable, row in _SETTING_BY_VARIABLE.items():
        text = environment.get(variable, "")
        if _is_injected(row, text):
            warnings.append(
                f"{variable}={text} is ignored: it looks like a Kubernetes Service link"
            )
            continue
        assign(row, text, Origin("environment", variable))
    paths = _settings_paths(invocation, environment)
    values["settings"] = ", ".join(paths)
    # The first assignment wins, so a later file overrides an earlier one.
    for path in reversed(paths):
        entries = _read_entries(path, read_file or _read_file)
        warnings += (
            f"{path}: {key} is set in more than one spelling; only its first value is used"
            for key, count in Counter(row.key for row, _ in entries).items()
            if count > 1
        )
        for row, text in entries:
            assign(row, text, Origin("file", f"{path}: {row.key}"))
    settings = Settings(**_arguments(values), origins=MappingProxyType(origins))
    if "bind_addr" not in origins and _has_ipv6_peers(settings):
        settings = replace(settings, bind_addr="::")
    _check_threshold_order(settings)
    warnings += _unknown_variables(environment)
    return Loaded(settings, tuple(warnings))


def _has_ipv6_peers(settings: Settings) -> bool:
    """Return whether the advertised address, or else every seed, is an IPv6 address."""
    if settings.advertise_addr:
        return ":" in settings.advertise_addr
    return bool(settings.seeds) and all(seed.startswith("[") for seed in settings.seeds)


def _settings_paths(invocation: Invocation, environment: Mapping[str, str]) -> list[str]:
    """Return the settings files in ascending precedence: those of the flags, else the variable's."""
    row = TABLE["settings"]
    flags = [(text, f"-{row.flag}") for text in invocation.settings_files]
    given = flags or [(environment.get(variable, ""), variable) for variable in row.variables]
    return [str(row.parse(text, source)) for text, source in given if row.clean(text)]


def _lacks_unit(size: str) -> bool:
    """Return whether a size is a number so small that it was probably not meant as bytes."""
    return size.isascii() and size.isdecimal() and len(size) <= 4 and int(size) > 0


def _env_file_syntax(row: Setting, text: str) -> str:
    """Describe env file syntax in a value that is unsafe to remove, or return an empty string."""
    if is_quoted(text):
        return "surrounding quotes"
    return "a # comment" if " #" in text and not row.secret else ""


def _split_flag(word: str) -> tuple[str, bool, str]:
    """Split a flag into its name, whether it has ``=value``, and the value."""
    name, equals, text = word.partition("=")
    bare = name[2:] if name.startswith("--") else name[1:]
    if not name.startswith("-") or not bare or bare.startswith("-"):
        raise SettingsError(f"unexpected argument {word!r}; settings are given as -name=value")
    return bare, bool(equals), text


def _next_text(row: Setting, rest: list[str], flag: str) -> str:
    if row.kind == "boolean":
        return rest.pop(0) if rest and row.clean(rest[0]).lower() in BOOLEANS else "true"
    if not rest:
        raise invalid_setting(flag, "needs a value")
    return rest.pop(0)


def _flag_boolean(text: str, word: str) -> bool:
    if text.lower() not in BOOLEANS:
        raise invalid_setting(word, NOT_A_BOOLEAN)
    return BOOLEANS[text.lower()]


def _read_file(path: str) -> bytes:
    with Path(path).open("rb") as file:
        return file.read(SETTINGS_FILE_BYTES_MAX + 1)


def _read_entries(path: str, read: Callable[[str], bytes]) -> list[tuple[Setting, str]]:
    import tomllib

    try:
        data = read(path)
    except OSError as error:
        raise SettingsError(f"settings file {path}: {error.strerror or error}") from error
    if len(data) > SETTINGS_FILE_BYTES_MAX:
        raise SettingsError(
            f"settings file {path}: larger than settings_file_bytes_max {SETTINGS_FILE_BYTES_MAX}"
        )
    try:
        document = tomllib.loads(io.TextIOWrapper(io.BytesIO(data), "utf-8-sig").read())
    except UnicodeDecodeError as error:
        raise SettingsError(
            f"settings file {path}: invalid text at byte {error.start}; save it as UTF-8"
        ) from error
    except ValueError as error:
        raise SettingsError(
            f"settings file {path}: {error}; the format is TOML, so set each key once, "
            "and quote text and units: key = '7d'"
        ) from error
    return [_entry(path, key, value) for key, value in document.items()]


def _entry(path: str, key: str, value: object) -> tuple[Setting, str]:
    row = _SETTING_BY_KEY.get(key)
    if row is None:
        raise _unknown_name_error("setting", f"{path}: {key}", _SETTING_BY_KEY, "", key)
    if row.name == "settings":
        raise invalid_setting(
            f"{path}: {key}", "a settings file cannot include another settings file"
        )
    return row, _text_of(row, value, f"{path}: {key}")


def _text_of(row: Setting, value: object, source: str) -> str:
    """Convert a TOML value to text, rejecting a type that does not fit the setting."""
    is_boolean = isinstance(value, bool)
    if is_boolean and row.kind == "boolean":
        return "true" if value else "false"
    if isinstance(value, str):
        return value
    takes_list = row.kind in _LIST_KINDS
    if takes_list and isinstance(value, list) and all(isinstance(v, str) for v in value):
        return ",".join(value)
    if (
        not is_boolean
        and isinstance(value, int | float)
        and row.kind in (*_NUMERIC_KINDS, "boolean")
    ):
        return str(value).removesuffix(".0")
    raise invalid_setting(source, f"expected {row.kind}, got a TOML {type(value).__name__}")


def _arguments(values: Mapping[str, Value]) -> dict[str, Any]:
    return dict(values)


def _check_threshold_order(settings: Settings) -> None:
    """Require each scale-up threshold to be above its scale-down threshold."""
    for up, down in (
        ("cpu_scale_up_threshold", "cpu_scale_down_threshold"),
        ("mem_scale_up_threshold", "mem_scale_down_threshold"),
        ("msg_rate_scale_up_threshold", "msg_rate_scale_down_threshold"),
    ):
        high, low = getattr(settings, up), getattr(settings, down)
        if high <= low:
            at_fault = up if settings.is_given(up) else down
            where = settings.origin(at_fault).where
            raise invalid_setting(
                where, f"{TABLE[up].key} {high:g} must be above {TABLE[down].key} {low:g}"
            )


def _is_injected(row: Setting, text: str) -> bool:
    return row.kind == "integer" and bool(_SERVICE_URL.fullmatch(text))


def _unknown_variables(environment: Mapping[str, str]) -> list[str]:
    known = _SETTING_BY_VARIABLE.keys() | FOREIGN
    return [
        f"unknown variable {variable} has no effect{_hint(variable, known, '')}"
        for variable in sorted(environment)
        if variable.startswith("SPRAWL_")
        and variable not in known
        and not _KUBERNETES_SERVICE_VARIABLE_PATTERN.search(variable)
    ]


def _unknown_name_error(
    what: str, spelling: str, known: Iterable[str], prefix: str, word: str = ""
) -> SettingsError:
    hint = _hint(word or spelling.lstrip("-"), known, prefix)
    return SettingsError(f"unknown {what} {spelling}{hint}", code="unknown_setting")


def _hint(word: str, known: Iterable[str], prefix: str) -> str:
    """Suggest the closest known name, or return an empty string if none is close."""
    from difflib import get_close_matches

    folded: dict[str, str] = {}
    for name in known:
        folded.setdefault(name.lower(), name)
    near = get_close_matches(word.lower(), folded, n=1, cutoff=0.76)
    return f"; did you mean {prefix}{folded[near[0]]}?" if near else ""
