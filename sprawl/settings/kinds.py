"""The definition of a setting, and a parser for each kind of value.

An error names the source, the rejected value and what is allowed. It never includes a secret.
"""

import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from ipaddress import IPv6Address
from typing import Final, Literal

from sprawl.errors import SettingsError
from sprawl.limits import HOST_BYTES_MAX, NODE_ID_BYTES_MAX, SETTING_BYTES_MAX
from sprawl.util.text import BOOLEANS, clean_path, clean_secret, clean_value, is_quoted
from sprawl.util.units import parse_bytes, parse_integer, parse_seconds

Value = str | int | float | bool | tuple[str, ...]
Kind = Literal[
    "text",
    "path",
    "lines",
    "address",
    "endpoint",
    "integer",
    "size",
    "bandwidth",
    "number",
    "percentage",
    "boolean",
    "duration",
    "choice",
    "list",
    "seeds",
    "hosts",
    "networks",
    "domains",
    "origins",
    "proxy",
    "identity",
    "label",
]

NOT_A_BOOLEAN: Final = "is not a boolean; use true/false, yes/no, on/off or 1/0"
CLUSTER_PORT_DEFAULT: Final = 7946
_CHOICE_ALIASES: Final = {"warn": "warning"}
_HOST: Final = re.compile(r"[A-Za-z0-9_.:%-]+", re.ASCII)
_IDENTITY: Final = re.compile(r"[A-Za-z0-9_.:-]+", re.ASCII)
_ORIGIN: Final = re.compile(r"([a-z][a-z0-9+.-]*)://([\w.-]+|\[[0-9a-f:]+\])(?::([0-9]{1,5}))?/?")
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting:
    """The definition of one setting.

    ``flag`` is in camel case (``bindPort``), or empty if the setting has no flag. ``variables`` are
    in order of precedence. ``low`` and ``high`` are inclusive bounds in ``unit``.

    ``rehearsal`` says what the node of a restore rehearsal does with a value that can be an address
    or a path, and may be production's. It is ``used`` only if the node listens there, reads from
    there, or keeps its own data there. ``ignored`` resets it to its default. With ``replaced``, the
    rehearsal of a backup substitutes a local directory, and that of a bucket only reads.
    """

    name: str
    kind: Kind
    default: Value
    flag: str
    variables: tuple[str, ...]
    help: str
    unit: str = ""
    low: float | None = None
    high: float | None = None
    choices: tuple[str, ...] = ()
    reloadable: bool = False
    secret: bool = False
    rehearsal: Literal["", "used", "ignored", "replaced"] = ""

    @property
    def key(self) -> str:
        """The key in a settings file, which equals the flag if there is one."""
        return self.flag or camel(self.name)

    @property
    def spellings(self) -> tuple[str, ...]:
        """The accepted spellings of ``key``: camel, kebab and snake case."""
        return tuple(dict.fromkeys((self.key, kebab(self.key), snake(self.key), self.name)))

    def clean(self, text: str) -> str:
        """Remove stray quotes, whitespace and line endings. An empty result means "unset"."""
        if self.kind == "lines":
            # A value of blank lines stays, so that it is rejected instead of disabling a secret.
            return (clean_secret(text) or text.removesuffix("\r")).replace("\r\n", "\n")
        if self.secret:
            return clean_secret(text)
        return clean_path(text) if self.kind == "path" else clean_value(text)

    def parse(self, text: str, source: str) -> Value:
        """Clean, parse and validate ``text``, or raise a SettingsError that names ``source``."""
        if len(text.encode("utf-8", "surrogateescape")) > SETTING_BYTES_MAX:
            raise invalid_setting(
                source, f"the value exceeds setting_bytes_max {SETTING_BYTES_MAX}"
            )
        try:
            value = _PARSERS[self.kind](self, self.clean(text))
        except ValueError as error:
            quoted = "the value" if self.secret else repr(text)
            raise invalid_setting(source, f"{quoted} {error}") from None
        self._check_bounds(value, source)
        return value

    def show(self, value: Value) -> str:
        """Format ``value`` as TOML, masking secrets."""
        if self.secret and value:
            return '"***"'
        if isinstance(value, bool):
            return "true" if value else "false"
        if isinstance(value, int | float):
            return str(value)
        text = ",".join(value) if isinstance(value, tuple) else value
        if is_quoted(text):
            # Parsing removes one pair of quotes.
            text = f'"{text}"' if text[0] == "'" else f"'{text}'"
        return '"' + "".join(_escape(c) for c in text) + '"'

    def _check_bounds(self, value: Value, source: str) -> None:
        if isinstance(value, bool) or not isinstance(value, int | float):
            return
        unit = f" {self.unit}" if self.unit else ""
        if self.low is not None and value < self.low:
            raise invalid_setting(
                source, f"{value}{unit} is below the minimum {_format_bound(self.low)}{unit}"
            )
        if self.high is not None and value > self.high:
            raise invalid_setting(
                source, f"{value}{unit} exceeds the maximum {_format_bound(self.high)}{unit}"
            )


def invalid_setting(source: str, reason: str) -> SettingsError:
    """Build the error for an invalid value from ``source``: a flag, variable or file key."""
    return SettingsError(f"{source}: {reason}", location=source)


def camel(name: str) -> str:
    """``bind_port`` → ``bindPort``."""
    head, *rest = name.split("_")
    return head + "".join(part.capitalize() for part in rest)


def kebab(name: str) -> str:
    """``bindPort`` → ``bind-port``."""
    return re.sub(r"(?<=[a-z0-9])([A-Z])", r"-\1", name).replace("_", "-").lower()


def snake(name: str) -> str:
    """``bindPort`` → ``bind_port``."""
    return kebab(name).replace("-", "_")


def _parse_text(_: Setting, text: str) -> str:
    if any(not c.isprintable() for c in text):
        raise ValueError("contains a non-printable character")
    return text


def _parse_lines(setting: Setting, text: str) -> str:
    if not text.strip():
        raise ValueError("contains only blank lines")
    _parse_text(setting, text.replace("\n", ""))
    return text


def _parse_address(_: Setting, text: str) -> str:
    host = text.removeprefix("[").removesuffix("]")
    if not _HOST.fullmatch(host) or (":" in host and not _is_ipv6(host)):
        raise ValueError("is not a host name or an IP address (omit the scheme and port)")
    return host


def _parse_endpoint(row: Setting, text: str) -> str:
    """Parse a host with an optional port. An IPv6 address is returned in brackets."""
    host, port = text, ""
    if match := re.fullmatch(r"([^:]+|\[.+\])(:[0-9]{1,5})", text):
        host, port = match.groups()
    try:
        host = _parse_address(row, host)
    except ValueError:
        raise ValueError("is not a host or host:port (omit the scheme)") from None
    if host in {"0.0.0.0", "::"} or (port and not 1 <= int(port[1:]) <= 65_535):
        raise ValueError("is not an address that clients can connect to")
    return f"[{host}]{port}" if ":" in host else host + port


def _parse_identity(_: Setting, text: str) -> str:
    if len(text) > NODE_ID_BYTES_MAX:
        raise ValueError(f"is longer than node_id_bytes_max {NODE_ID_BYTES_MAX}")
    if not _IDENTITY.fullmatch(text):
        raise ValueError("may contain only letters, digits and _ . : -")
    return text


def _parse_label(_: Setting, text: str) -> str:
    if len(text) > HOST_BYTES_MAX or not text.isprintable():
        raise ValueError(f"must have at most {HOST_BYTES_MAX} printable characters")
    return text


def _parse_number(_: Setting, text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        raise ValueError("is not a number such as 80 or 0.5") from None
    if not math.isfinite(value):
        raise ValueError("is not a finite number")
    return value


def _parse_boolean(_: Setting, text: str) -> bool:
    if text.lower() not in BOOLEANS:
        raise ValueError(NOT_A_BOOLEAN)
    return BOOLEANS[text.lower()]


def _parse_choice(setting: Setting, text: str) -> str:
    choice = _CHOICE_ALIASES.get(text.lower(), text.lower())
    if choice not in setting.choices:
        raise ValueError(f"is not one of {', '.join(setting.choices)}")
    return choice


def _split_list(text: str) -> tuple[str, ...]:
    """Split a list at commas and line breaks."""
    return tuple(filter(None, map(clean_value, re.split(r"[,\n]", text))))


def _parse_seeds(_: Setting, text: str) -> tuple[str, ...]:
    # An empty value cannot clear the list, because scripts pass unset variables as empty flags.
    return () if text == "none" else tuple(map(_parse_seed, _split_list(text)))


def _parse_seed(text: str) -> str:
    """Normalize a seed to ``host:port``, adding the default cluster port if it has none."""
    if text.count(":") > 1 and not text.startswith("["):
        host, port = text, ""
    else:
        host, colon, port = text.rpartition(":")
        if not colon or text.endswith("]"):
            host, port = text, ""
    bare = host.removeprefix("[").removesuffix("]")
    number = int(port) if re.fullmatch("[0-9]{1,5}", port, re.ASCII) else 0
    if not port:
        number = CLUSTER_PORT_DEFAULT
    if not _HOST.fullmatch(bare) or not 1 <= number <= 65_535:
        raise ValueError("is not a comma-separated list of host:port")
    return f"[{bare}]:{number}" if ":" in bare else f"{bare}:{number}"


def _parse_hosts(_: Setting, text: str) -> tuple[str, ...]:
    parts = _split_list(text)
    if not all(map(_is_host, parts)):
        raise ValueError("is not a comma-separated list of host names, IP addresses and networks")
    return parts


def _is_host(text: str) -> bool:
    from ipaddress import ip_network

    try:
        ip_network(text, strict=False)
    except ValueError:
        # Require a letter: digits and dots alone are a malformed IP address.
        return re.fullmatch(r"(?=.*[A-Za-z])[A-Za-z0-9_.-]+", text, re.ASCII) is not None
    return True


def _parse_domains(_: Setting, text: str) -> tuple[str, ...]:
    parts = _split_list(text)
    if not all(re.fullmatch(r"\*|(\*\.)?[\w-][\w.-]*", part, re.ASCII) for part in parts):
        raise ValueError(
            "is not * or a list of names such as sprawl.example.com or *.example.com; "
            "omit the scheme and the port"
        )
    return parts


def _parse_networks(_: Setting, text: str) -> tuple[str, ...]:
    from ipaddress import ip_network

    parts = _split_list(text)
    try:
        for part in parts:
            ip_network(part, strict=False)
    except ValueError:
        raise ValueError("is not a comma-separated list of IP addresses and networks") from None
    return parts


def _parse_proxy(_: Setting, text: str) -> str:
    # Imported late, because it loads asyncio.
    from sprawl.util.http_proxy import parse_proxy

    parse_proxy(text)
    return text


def _format_bound(bound: float) -> str:
    return str(int(bound)) if bound == int(bound) else str(bound)


def _is_ipv6(host: str) -> bool:
    from socket import AF_INET6, inet_pton

    try:
        inet_pton(AF_INET6, host.partition("%")[0])
    except OSError:
        return False
    return True


def _escape(character: str) -> str:
    if character in '"\\':
        return "\\" + character
    return character if character.isprintable() else f"\\u{ord(character):04x}"


_PARSERS: Final[Mapping[Kind, Callable[[Setting, str], Value]]] = {
    "text": _parse_text,
    "path": _parse_text,
    "lines": _parse_lines,
    "address": _parse_address,
    "endpoint": _parse_endpoint,
    "integer": lambda _, text: parse_integer(text),
    "size": lambda _, text: parse_bytes(text),
    "bandwidth": lambda _, text: parse_bytes(text.lower().removesuffix("/s")),
    "number": _parse_number,
    "percentage": lambda setting, text: _parse_number(setting, text.removesuffix("%")),
    "boolean": _parse_boolean,
    "duration": lambda _, text: parse_seconds(text),
    "choice": _parse_choice,
    "list": lambda setting, text: tuple(_parse_text(setting, one) for one in _split_list(text)),
    "seeds": _parse_seeds,
    "hosts": _parse_hosts,
    "domains": _parse_domains,
    "origins": lambda _, text: tuple(map(normalize_origin, _split_list(text))),
    "networks": _parse_networks,
    "proxy": _parse_proxy,
    "identity": _parse_identity,
    "label": _parse_label,
}


def normalize_origin(text: str) -> str:
    """Return ``*`` or ``scheme://host[:port]``. Raise ValueError for anything else."""
    if text == "*":
        return text
    match = _ORIGIN.fullmatch(text.lower())
    if match is None or int(match[3] or 0) > 65_535:
        raise ValueError(
            "is not * or a list of origins such as https://app.example.com; "
            "each needs a scheme and cannot have a path or a wildcard"
        )
    scheme, host, port = match.groups()
    host = f"[{IPv6Address(host[1:-1])}]" if host[0] == "[" else host.encode("idna").decode()
    if port is None or int(port) == _DEFAULT_PORTS.get(scheme):
        return f"{scheme}://{host}"
    return f"{scheme}://{host}:{int(port)}"
