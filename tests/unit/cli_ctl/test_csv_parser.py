"""CSV as spreadsheets save it."""

import json

import pytest

from sprawl.cli.ctl.messages.csv_parser import CsvParser
from sprawl.cli.ctl.messages.line_parsers import InputError
from sprawl.cli.ctl.messages.line_splitter import LineSplitter
from sprawl.client import Outgoing

SHEET = 'id,note\n007,"é\n\n""b"""\n8,\n'
ROWS = [{"id": "007", "note": 'é\n\n"b"'}, {"id": "8", "note": ""}]


def parse(text, size=1 << 20, encoding=None, **options):
    data = text if isinstance(text, bytes) else text.encode()
    parser = CsvParser(Outgoing(), **options)
    splitter = LineSplitter(parser.line_bytes_max, splits_at_cr=True, encoding=encoding)
    chunks = [data[at : at + size] for at in range(0, len(data), size)]
    records = [one for chunk in [*chunks, b""] for one in parser.parse(splitter.feed(chunk))]
    parser.finish()
    return [line if isinstance(one, str) else json.loads(one.data) for line, _, one in records]


@pytest.mark.parametrize(
    ("text", "options"),
    [
        (SHEET.rstrip(), {}),
        (SHEET.replace("\n", "\r\n").encode("utf-8-sig"), {}),
        (SHEET.replace("\n", "\r"), {}),
        (SHEET.replace(",", "\t").encode("utf-16"), {"encoding": "utf-16"}),
        (SHEET.replace(",", ";").encode("cp1252"), {"encoding": "cp1252"}),
        (SHEET.replace(",", ", "), {}),
        ("sep=:\n" + SHEET.replace(",", ":"), {}),
        (f"\n,\n{SHEET},\n\n\ufeffid,note\n", {}),
        (f"Sales; May,\n\n{SHEET}", {"header_line": 3}),
        ('id ,note,,\n007,"é\n\n""b""",,\n8,,,\n', {}),
    ],
)
def test_rows_are_independent_of_dialect_and_chunks(text, options):
    for size in (1, 7, 1_000):
        assert parse(text, size, **options) == ROWS


def test_unusual_headers_and_long_values():
    assert parse('"a,\nb";;c\n1,5;2;3', 1, header_line=1) == [
        {"a,\nb": "1,5", "column_2": "2", "c": "3"}
    ]
    assert parse("a\na\n" + "x" * 200_000, header_line=1) == [{"a": "a"}, {"a": "x" * 200_000}]


def test_invalid_rows_are_identified_by_their_first_line():
    assert parse(SHEET + '"9\n"\n1,5,\n ,x\n', key_field="id") == [*ROWS, 6, 8, 9]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (f"Sales,\n{SHEET}", "line 1 looks like a title"),
        ("a,12\nb,13\n", "line 1 looks like data"),
        ("Who,,What\nid,name,note\n", "line 1 looks like a title"),
        ("id,id\n", '2 columns named "id"'),
        ("id;total, net\n", "choose one with --delimiter"),
        ("number,note\n", 'no column "id"; found .*"number"'),
        ("id,note\n1;2\n", "line 2: it has 1 column"),
        (SHEET + '9,"a\n10,b\n', "line 6 has an unclosed quote"),
        (SHEET + '9,"a\n10,"b"\n', "line 6 is not valid CSV"),
        (SHEET.encode("cp1252"), "line 2 is not valid UTF-8"),
        (SHEET.encode("utf-16-le"), "--encoding utf-16-le"),
        (b"PK\x03\x04\0", "save the sheet as CSV"),
    ],
)
def test_ambiguous_input_is_rejected(text, error):
    with pytest.raises(InputError, match=error):
        parse(text, key_field="id")


def test_a_single_column_needs_no_option():
    notes = ["note", "a; b", "c, d", "e,\nf", "007"]
    for size in (1, 1_000):
        rows = parse('note\r\nnote\na; b\nc, d\n"e,\nf"\n\n007', size)
        assert rows == [{"note": note} for note in notes]


@pytest.mark.parametrize(
    "text",
    [
        "Sales\nid,n\n1,2",
        "Sales\nid;n\n1;2",
        "Sales\nMay\n\nid,n\n1,2",
        "1\n2",
        "Sales\n\nid\na",
        "# May\nid\na",
        "a@b.example\nc@d.example",
    ],
)
def test_a_title_or_a_value_is_not_a_single_column_name(text):
    with pytest.raises(InputError, match="--header-line"):
        parse(text)
