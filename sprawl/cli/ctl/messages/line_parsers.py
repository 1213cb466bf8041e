"""Convert the input lines of ``sprawlctl pub --lines`` and ``--ndjson`` to messages."""

import re
from codecs import BOM_UTF8
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from sprawl.cli.ctl.common import output
from sprawl.cli.ctl.messages.field_names import match_field
from sprawl.cli.ctl.messages.message_json import (
    is_printed_message,
    mask_lone_surrogates,
    parse_message,
)
from sprawl.client import Outgoing
from sprawl.errors import InvalidRequest, TooLarge
from sprawl.limits import BODY_BYTES_MAX, PAYLOAD_BYTES_MAX

_FIELDS_DECODER: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_CSV_HEADER_REGEX: Final = re.compile(rb'"?[A-Za-z][\w ]*"?([,;]"?[A-Za-z][\w ]*"?){2,}')
_CSV_WARNING: Final = (
    "warning: line 1 looks like a CSV header, and --lines publishes it as a message; "
    "use --csv to publish each row as a JSON object"
)
_PRINTED_MESSAGES_WARNING: Final = (
    "warning: the input looks like the output of `sub -o ndjson`, and --lines stores each whole "
    "line as a payload; use --ndjson to keep the original payloads, keys and headers"
)


class InputError(Exception):
    """The input has a problem that would also affect the following lines."""


class InputRecord(NamedTuple):
    """A line, or a CSV row of several lines. Lines are numbered from 1."""

    first_line: int
    last_line: int
    result: Outgoing | str
    """The message, or the reason why the record is invalid."""


class LineParser:
    """Uses each line as a payload, with the key and headers of ``template``."""

    line_bytes_max: int = PAYLOAD_BYTES_MAX
    splits_at_cr = False

    def __init__(self, template: Outgoing) -> None:
        self.template = template
        # The number of lines parsed, excluding those of an incomplete record.
        self.lines_count = 0

    @property
    def has_partial_record(self) -> bool:
        """Whether the first lines of a record are buffered."""
        return False

    def parse(self, lines: Sequence[bytes | None]) -> Iterator[InputRecord]:
        """Yield the records that ``lines`` complete. None represents an oversize line.

        Raises:
            InputError: Parsing cannot continue.
        """
        oversize = f"it exceeds the limit of {self.line_bytes_max} bytes"
        for line in lines:
            self.lines_count += 1
            if (result := oversize if line is None else self._parse_line(line)) is not None:
                yield InputRecord(self.lines_count, self.lines_count, result)

    def finish(self) -> None:
        """Raise InputError if the input must not end here."""

    def _parse_line(self, line: bytes) -> Outgoing | str | None:
        if self.lines_count == 1:
            if is_printed_message(line):
                output.print_stderr(_PRINTED_MESSAGES_WARNING)
            elif _CSV_HEADER_REGEX.fullmatch(line):
                output.print_stderr(_CSV_WARNING)
        return replace(self.template, data=line)


class _JsonLineParser(LineParser):
    """Ignores blank lines, and stops if the first object is invalid."""

    splits_at_cr = True
    _has_valid_object = False

    def _parse_line(self, line: bytes) -> Outgoing | str | None:
        # Concatenated files can have a byte order mark on any line.
        if not (line := line.removeprefix(BOM_UTF8).strip()):
            return None
        try:
            message = self._parse_object(line)
        except (InvalidRequest, TooLarge) as error:
            if self._has_valid_object:
                return error.detail
            # The input probably has another format, so every line would fail.
            raise InputError(self._describe_wrong_format(error.detail)) from None
        self._has_valid_object = True
        return message

    def _parse_object(self, line: bytes) -> Outgoing | None:
        raise NotImplementedError

    def _describe_wrong_format(self, reason: str) -> str:
        return f"line {self.lines_count}: {reason}"


class MessageObjectParser(_JsonLineParser):
    """Parses each line as a message object, whose fields override the template."""

    # JSON writes a control character as six bytes, such as `\u0000`.
    line_bytes_max = 6 * PAYLOAD_BYTES_MAX + BODY_BYTES_MAX
    _expired_count = 0

    def finish(self) -> None:
        """Report the messages whose TTL had ended."""
        if self._expired_count:
            output.print_stderr(
                f"warning: {self._expired_count} expired message(s) were not published; "
                'remove their "expires" field to restart their TTL'
            )

    def _parse_object(self, line: bytes) -> Outgoing | None:
        message = parse_message(line, self.template)
        self._expired_count += message is None
        return message

    def _describe_wrong_format(self, reason: str) -> str:
        return (
            f'line {self.lines_count} is not a message object such as {{"key":"k","payload":"text"}}: '
            f"{reason}; use --lines to publish each line as it is"
        )


class KeyedEventParser(_JsonLineParser):
    """Uses each line as a payload, and one of its JSON fields as the key."""

    def __init__(self, template: Outgoing, key_field: str) -> None:
        super().__init__(template)
        self._key_field = key_field

    def _parse_object(self, line: bytes) -> Outgoing:
        try:
            line.decode()  # The decoder does not validate the fields that it skips.
            raw = self._find_field(mask_lone_surrogates(line))
            # A number keeps its spelling, so that a long id is not rounded.
            key = msgspec.json.decode(raw) if raw.startswith(b'"') else raw
        except UnicodeDecodeError:
            raise InvalidRequest("it is not valid UTF-8; set --encoding") from None
        except (msgspec.DecodeError, RecursionError) as error:
            raise InvalidRequest(f"--key-field needs one JSON object per line: {error}") from None
        if not key or raw.startswith((b"null", b"{", b"[")):
            raise InvalidRequest(
                f'key field "{self._key_field}" is {raw.decode()[:80]}; '
                "expected a number or a non-empty string"
            )
        return replace(self.template, data=line, key=key)

    def _find_field(self, line: bytes) -> bytes:
        """Return the field's JSON text. A name with dots takes precedence over a nested field."""
        fields, path = _FIELDS_DECODER.decode(line), self._key_field
        while path not in fields:
            name, _, rest = path.partition(".")
            # A nested field with the exact name takes precedence over another letter case.
            if name not in fields and (similar := match_field(path, fields)) is not None:
                return bytes(fields[similar])
            name, path = match_field(name, fields) or name, rest
            if not (nested := bytes(fields.get(name, b""))).startswith(b"{"):
                raise InvalidRequest(
                    f'key field "{self._key_field}" is missing; '
                    f"found {output.encoded(list(fields))[:200]}"
                )
            fields = _FIELDS_DECODER.decode(nested)
        return bytes(fields[path])
