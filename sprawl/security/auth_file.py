"""Read and edit an auth file. All functions block.

An edit keeps comments and replaces the file atomically. Concurrent edits are serialized by a lock
on the file's directory, because replacing the file would discard a lock on the file itself.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final

from sprawl.errors import Conflict, InvalidRequest, NotFound, SettingsError
from sprawl.limits import MIB
from sprawl.security.principal import Principal
from sprawl.security.rules import (
    PREVIOUS_SUFFIX,
    Rule,
    check_rule,
    generate_token,
    generate_user_id,
    hash_token,
    parse_rules,
)
from sprawl.security.scram import derive_verifiers
from sprawl.security.topic_quotas import check_measurable
from sprawl.security.users import record_of_rule
from sprawl.system.atomic_files import write_atomically
from sprawl.system.portable import fsync

FILE_BYTES_MAX: Final = 4 * MIB

_HEADER: Final = """\
# Sprawl access rules, one per line. Running nodes reload this file.
#   token NAME OPTION... sha256=HASH
#   token NAME OPTION... scram-sha-256=VERIFIER scram-sha-512=VERIFIER
#   certificate NAME OPTION...
#   jwt CLAIM=VALUE OPTION...
# Options: admin, monitor, publish=PATTERNS, read=PATTERNS, fetch=PATTERNS, describe=PATTERNS,
#   manage=PATTERNS, subscription=NAMES, expires=TIME, request-rate=N, publish-rate=BYTES,
#   connections=N
"""


def read_text(path: Path) -> str:
    """Read the file, resolving symbolic links on each call. Raises SettingsError."""
    try:
        # Bytes in another encoding are harmless in comments. The parser rejects them elsewhere.
        with path.open(encoding="utf-8-sig", errors="surrogateescape") as file:
            text = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise SettingsError(f"cannot read auth file {path}: {error.strerror}") from error
    if len(text) > FILE_BYTES_MAX:
        raise SettingsError(f"auth file {path} exceeds {FILE_BYTES_MAX} bytes")
    return text


def parse_text(path: Path, text: str) -> dict[int, Rule]:
    """Return the rules by line number. Raises SettingsError that names the file and line."""
    try:
        return parse_rules(text)
    except ValueError as error:
        raise SettingsError(f"invalid auth file {path}, {error}") from None


def read_rules(path: Path) -> list[Rule]:
    """Read and parse the file. Raises SettingsError."""
    return list(parse_text(path, read_text(path)).values())


def create_token(path: Path, principal: Principal, *, with_scram: bool = False) -> str:
    """Generate a token for ``principal``, store its hash and return it. Creates a missing file.

    ``with_scram`` makes the token a SCRAM password too.
    """
    token = generate_token()
    verifiers = derive_verifiers(token) if with_scram else ()
    _add_rule(path, Rule("token", principal, hash_token(token), verifiers))
    return token


def add_password(path: Path, principal: Principal, password: str) -> None:
    """Store the SCRAM verifiers of a password. It may be guessable, so it gets no ``sha256``."""
    _add_rule(path, Rule("token", principal, verifiers=derive_verifiers(password)))


def revoke_token(path: Path, name: str) -> None:
    """Remove a token's line, and that of its previous token. Raises NotFound if there is none."""
    with _locked(path) as target:
        text = read_text(path)
        number = _find_token(path, text, name)
        if number is None:
            raise NotFound(f"{path} has no token named {name!r}")
        numbers = number, _find_token(path, text, name + PREVIOUS_SUFFIX)
        lines = enumerate(text.split("\n"), 1)
        _save(target, "\n".join(line for at, line in lines if at not in numbers))


def rotate_token(
    path: Path,
    name: str,
    *,
    overlap_end_s: int | None,
    expires_at_s: int | None = None,
    password: str | None = None,
    with_scram: bool = False,
) -> tuple[str, int | None]:
    """Replace the secret of a token's line. Return the new token, and when the old one ends.

    The old token stays valid until ``overlap_end_s`` on the line ``NAME.previous``. A password
    ends at once, because it is bound to the name. An ``expires_at_s`` of 0 removes the expiry.
    """
    with _locked(path) as target:
        text = read_text(path)
        if (number := _find_token(path, text, name)) is None:
            raise NotFound(f"{path} has no token named {name!r}")
        old, lines = parse_text(path, text)[number], text.split("\n")
        token = generate_token() if password is None else ""
        uses_scram = with_scram or password is not None or old.verifiers
        principal = old.principal
        if expires_at_s is not None:
            principal = replace(principal, expires_at_s=expires_at_s or None)
        verifiers = derive_verifiers(password or token) if uses_scram else ()
        rules = [Rule("token", principal, token and hash_token(token), verifiers, old.user_id)]
        if overlap_end_s is not None and old.sha256:
            overlap_end_s = int(min(overlap_end_s, old.principal.expires_at_s or overlap_end_s))
            previous = replace(principal, name=name + PREVIOUS_SUFFIX, expires_at_s=overlap_end_s)
            rules.append(Rule("token", previous, old.sha256))
        earlier = _find_token(path, text, name + PREVIOUS_SUFFIX)
        lines[number - 1] = "\n".join(rule.line() for rule in rules)
        if earlier is not None:
            del lines[earlier - 1]
        parse_text(path, text := "\n".join(lines))
        _save(target, text)
    return token, overlap_end_s if len(rules) > 1 else None


def replace_private(path: Path, data: bytes) -> None:
    """Atomically replace ``path`` with a file of mode 0600 and the same owner. Raises OSError."""
    write_atomically(path, data, mode=0o600, is_shared=True, keeps_owner=True)


def _add_rule(path: Path, rule: Rule) -> None:
    rule = replace(rule, user_id=generate_user_id())
    try:
        check_rule(rule)
        check_measurable(record_of_rule(rule))
    except ValueError as error:
        raise InvalidRequest(str(error), code="invalid_parameter") from None
    with _locked(path) as target:
        text = read_text(path) if target.exists() else ""
        if _find_token(path, text, rule.name):
            raise Conflict(
                f"token {rule.name!r} already exists in {path}; revoke it or choose another name"
            )
        _save(target, f"{(text or _HEADER).rstrip()}\n{rule.line()}\n")


def _find_token(path: Path, text: str, name: str) -> int | None:
    rules = parse_text(path, text).items()
    return next((line for line, rule in rules if (rule.kind, rule.name) == ("token", name)), None)


def _save(path: Path, text: str) -> None:
    data = text.encode("utf-8", "surrogateescape")
    if len(data) > FILE_BYTES_MAX:
        raise SettingsError(f"auth file {path} would exceed {FILE_BYTES_MAX} bytes")
    replace_private(path, data)


@contextmanager
def _locked(path: Path) -> Iterator[Path]:
    """Lock the directory of the file that ``path`` resolves to, and sync it after the edit."""
    target = Path(os.path.realpath(path))
    try:
        with ExitStack() as stack:
            directory = os.open(target.parent, os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, directory)
            fcntl.flock(directory, fcntl.LOCK_EX)
            yield target
            fsync(directory)
    except OSError as error:
        raise SettingsError(f"cannot write auth file {path}: {error.strerror}") from error
