"""Convert the rows of ``sprawlctl pub --csv`` to JSON objects.

Values stay strings: the meaning of ``007``, ``1.234`` or ``01/02/2026`` depends on the column and
the locale. An ambiguous header or delimiter is an error, because a publish cannot be undone.
"""

import csv
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from sprawl.cli.ctl.common.output import encoded
from sprawl.cli.ctl.messages.field_names import match_field
from sprawl.cli.ctl.messages.line_parsers import InputError, InputRecord, LineParser
from sprawl.client import Outgoing

_DELIMITERS: Final = ",;\t|"
# Excel reads the delimiter from such a line.
_SEP_LINE_REGEX: Final = re.compile(r'"?sep=([^"\n])"?[,;\s]*', re.IGNORECASE)
_QUOTED_REGEX: Final = re.compile(r'"[^"]*"?')
_NUMBER_OR_DATE_REGEX: Final = re.compile(r"[-+]?\d[-+\d.,/: TZ]*")
_ADDRESS_REGEX: Final = re.compile(r"\S+(@|://)\S+")
# A single column name is a title if a table starts within this many lines.
_TITLE_LINES_MAX: Final = 20
_WORKBOOK_SIGNATURES: Final = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
_QUOTE_ADVICE: Final = 'close each quoted value, and write a quote inside it as ""'


class _IncompleteRow(Exception):
    """The CSV reader needs a line that has not arrived yet."""


class CsvParser(LineParser):
    """Parses CSV incrementally. The header supplies the field names."""

    splits_at_cr = True

    def __init__(
        self,
        template: Outgoing,
        *,
        key_field: str | None = None,
        delimiter: str | None = None,
        header_line: int | None = None,
    ) -> None:
        super().__init__(
            replace(template, content_type=template.content_type or "application/json")
        )
        self._key_field = key_field
        self._delimiter = delimiter
        self._header_line = header_line
        self._skips_initial_space = False
        self._header: list[str] = []
        self._field_names: list[str] = []
        self._has_valid_row = False
        # The line of a single column name that may be a title, and the last row's delimiters.
        self._possible_title_line = 0
        self._previous_delimiters: set[str] = set()
        # The width of the header or the first row, including empty trailing cells.
        self._cells_count_max = 0
        self._pending_lines: list[str] = []
        csv.field_size_limit(self.line_bytes_max)

    @property
    def has_partial_record(self) -> bool:
        """Whether the last line ended inside a quoted value."""
        return bool(self._pending_lines)

    def parse(self, lines: Sequence[bytes | None]) -> Iterator[InputRecord]:
        """Yield the rows that ``lines`` complete. Raise InputError if parsing cannot continue."""
        for line in lines:
            text = self._decode(line, self.lines_count + len(self._pending_lines) + 1)
            if self._header or self._pending_lines or not self._skip_preamble(text):
                self._pending_lines.append(text)
        if not self._header:
            self._detect_dialect()
        for first_line, cells in self._read_rows():
            if not self._header:
                self._set_header(first_line, cells)
            elif "".join(cells).strip() and not self._is_repeated_header(cells):
                yield InputRecord(first_line, self.lines_count, self._parse_row(first_line, cells))
        if sum(map(len, self._pending_lines)) > self.line_bytes_max:
            raise self._unclosed_quote_error()

    def finish(self) -> None:
        """Raise InputError if a quoted value is open or the requested header line is missing."""
        if self._pending_lines:
            raise self._unclosed_quote_error()
        if self._header_line and not self._header:
            raise InputError(f"the input has no header at line {self._header_line}")

    def _unclosed_quote_error(self) -> InputError:
        return InputError(f"line {self.lines_count + 1} has an unclosed quote; {_QUOTE_ADVICE}")

    def _decode(self, line: bytes | None, number: int) -> str:
        if line is None:
            raise InputError(f"line {number} exceeds the limit of {self.line_bytes_max} bytes")
        if number == 1 and line.startswith(_WORKBOOK_SIGNATURES):
            raise InputError("the input is a workbook or a ZIP archive; save the sheet as CSV")
        if number == 1 and b"\0" in line:
            raise InputError("line 1 contains NUL bytes; for UTF-16, use --encoding utf-16-le")
        try:
            # Concatenated files can have a byte order mark on any line.
            return line.decode("utf-8-sig") + "\n"
        except UnicodeDecodeError as error:
            raise InputError(
                f"line {number} is not valid UTF-8 (byte {error.object[error.start]:#x}); "
                'save the file as "CSV UTF-8", or name its encoding, as in --encoding cp1252'
            ) from None

    def _skip_preamble(self, text: str) -> bool:
        """Consume a line if it precedes the header, and return whether it does."""
        if match := _SEP_LINE_REGEX.fullmatch(text):
            self._delimiter = self._delimiter or match[1]
        elif self.lines_count + 1 >= (self._header_line or 1) and text.strip(f'{_DELIMITERS}" \n'):
            return False
        self.lines_count += 1
        return True

    def _detect_dialect(self) -> None:
        header = _QUOTED_REGEX.sub("_", "".join(self._pending_lines)).partition("\n")[0].rstrip()
        if self._delimiter is None:
            found = [delimiter for delimiter in _DELIMITERS if delimiter in header]
            if len(found) > 1:
                raise InputError(
                    f"line {self.lines_count + 1} has several possible delimiters, "
                    f"{encoded(found)}; choose one with --delimiter"
                )
            self._delimiter = found[0] if found else None
        names = header.split(self._delimiter or ",")[1:]
        self._skips_initial_space = bool(names) and all(name.startswith(" ") for name in names)

    def _read_rows(self) -> Iterator[tuple[int, list[str]]]:
        """Consume the complete rows, and yield each with the number of its first line."""

        def available_lines() -> Iterator[str]:
            yield from self._pending_lines
            raise _IncompleteRow

        start = self.lines_count
        reader = csv.reader(
            available_lines(),
            delimiter=self._delimiter or ",",
            skipinitialspace=self._skips_initial_space,
            strict=True,
        )
        try:
            for cells in reader:
                first_line, self.lines_count = self.lines_count + 1, start + reader.line_num
                if (
                    self._possible_title_line
                    and first_line <= self._possible_title_line + _TITLE_LINES_MAX
                ):
                    self._reject_title(
                        self._pending_lines[first_line - start - 1 : reader.line_num]
                    )
                yield first_line, cells
        except _IncompleteRow:
            del self._pending_lines[: self.lines_count - start]
        except csv.Error as error:
            # The row cannot be skipped, because its end is unknown.
            raise InputError(
                f"line {self.lines_count + 1} is not valid CSV: {error}; {_QUOTE_ADVICE}"
            ) from None

    def _reject_title(self, row_lines: Sequence[str]) -> None:
        """Raise InputError if a blank line or two rows with one delimiter follow a single name."""
        row = _QUOTED_REGEX.sub("_", "".join(row_lines)).strip()
        if not row and self._has_valid_row:
            return
        delimiters = set(self._delimiter or _DELIMITERS).intersection(row)
        if not row or delimiters & self._previous_delimiters:
            raise InputError(
                f"line {self._possible_title_line} looks like a title, not a header: "
                f"{encoded(self._header)[:200]}; give the line of the column names with --header-line"
            )
        self._previous_delimiters = delimiters

    def _set_header(self, number: int, cells: list[str]) -> None:
        header = [cell.strip() for cell in cells]
        while header and not header[-1]:
            header.pop()
        shown = encoded(header)[:200]
        # Merged cells leave unnamed columns. An unnamed first column is usually a row index.
        is_title = sum(map(bool, header)) < min(2, len(cells)) or not all(header[1:])
        is_data = any(map(_NUMBER_OR_DATE_REGEX.fullmatch, header))
        if self._header_line is None and len(cells) == 1:
            self._possible_title_line = number
            is_title |= cells[0].startswith(("#", "```"))
            is_data |= bool(_ADDRESS_REGEX.fullmatch(shown))
        if self._header_line is None and (is_title or is_data):
            raise InputError(
                f"line {number} looks like {'a title' if is_title else 'data'}, not a header: {shown}; "
                "give the line of the column names with --header-line"
            )
        names = [name or f"column_{index}" for index, name in enumerate(header, 1)]
        for name, count in Counter(names).items():
            if count > 1:
                raise InputError(f'line {number} has {count} columns named "{name}"; rename them')
        if self._key_field is not None:
            if (column := match_field(self._key_field, names)) is None:
                raise InputError(f'line {number} has no column "{self._key_field}"; found {shown}')
            self._key_field = column
        self._header, self._field_names = header, names
        self._cells_count_max = len(cells)

    def _is_repeated_header(self, cells: list[str]) -> bool:
        """Detect the header of a concatenated file. In a single column, it could be a value."""
        return (
            cells[0].strip() == self._header[0]
            and len(self._header) > 1
            and [cell.strip() for cell in cells[: len(self._header)]] == self._header
        )

    def _parse_row(self, number: int, cells: list[str]) -> Outgoing | str:
        width = len(self._field_names)
        if self._delimiter is None and self._has_valid_row:
            # A single column, from a spreadsheet whose delimiter is not the comma.
            cells = [",".join(cells)]
        if not self._has_valid_row:
            self._cells_count_max = max(self._cells_count_max, len(cells))
        if not width <= len(cells) <= self._cells_count_max or "".join(cells[width:]).strip():
            reason = f"it has {len(cells)} column(s), but the header names {width}"
            if self._has_valid_row:
                return reason
            raise InputError(
                f"line {number}: {reason}; fix it, or set --header-line or --delimiter"
            )
        self._has_valid_row = True
        fields = dict(zip(self._field_names, cells, strict=False))
        key = self.template.key
        if self._key_field is not None and not (key := fields[self._key_field].strip()):
            return f'key field "{self._key_field}" is empty'
        return replace(self.template, data=msgspec.json.encode(fields), key=key)
