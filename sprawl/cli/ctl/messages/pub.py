"""``sprawlctl pub``: publish an argument or standard input and print the receipts."""

import os
import shlex
import sys
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final

import click
from msgspec import UNSET

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.encryption import encrypt_option
from sprawl.cli.ctl.common.options import Duration, WholeSeconds, nodes_option, output_option
from sprawl.cli.ctl.common.runner import run
from sprawl.cli.ctl.messages.message_json import batch_advice
from sprawl.cli.ctl.messages.receipts import ReceiptPrinter, receipt_row
from sprawl.cli.ctl.messages.single_publisher import single_publisher
from sprawl.client import Outgoing
from sprawl.client.delay import with_delay
from sprawl.client.encryption import Encryption
from sprawl.client.publisher import PublishOptions
from sprawl.client.replacement import OnDuplicate, RequestHeaders, replacement_headers
from sprawl.client.tracing import Tracing
from sprawl.errors import TooLarge
from sprawl.limits import PAYLOAD_BYTES_MAX

_OPTIONS_BY_HEADER: Final = {
    "idempotency-key": "--id",
    "sprawl-at": "--at",
    "sprawl-delay": "--delay",
    "sprawl-durability": "--durability",
    "sprawl-key": "--key",
    "sprawl-max-delay": "--max-delay",
    "sprawl-on-duplicate": "--on-duplicate",
    "sprawl-partition": "--partition",
    "sprawl-ttl": "--ttl",
}

header_option: Final = click.option(
    "-H",
    "--header",
    "headers",
    multiple=True,
    metavar="'NAME: VALUE'",
    help="Message header, also as NAME=VALUE; repeatable.",
)


def _parse_delimiter(text: str) -> str:
    if text.lower() in {"tab", r"\t"}:
        return "\t"
    if len(text) != 1 or text in '"\r\n':
        raise click.BadParameter(
            f"{text!r} is not a delimiter; use a character such as ';', or tab"
        )
    return text


def _check_payload_argument(topic: str, payload: str | None, line_flag: str | None) -> None:
    """Explain how to publish a file whose name was given as the payload."""
    if payload is None or payload == "-":
        return
    path = payload.removeprefix("@")
    is_file = os.path.isfile(path)  # noqa: PTH113 - Path raises for a long payload
    command = f"sprawlctl pub {shlex.quote(topic)}"
    source = shlex.quote(path) if is_file else "FILE"
    if line_flag:
        raise click.UsageError(
            f"{line_flag} takes no payload, because it reads standard input; "
            f"use: {command} {line_flag} < {source}"
        )
    if is_file and ("." in path or "/" in path):
        out.print_stderr(
            f"warning: publishing the text {payload!r}; "
            f"to publish that file's contents, use: {command} < {source}"
        )


def _parse_encoding(name: str) -> str:
    try:
        "a".encode(name, "replace")
    except LookupError, UnicodeError:
        raise click.BadParameter(f"{name!r} is not a text encoding, such as cp1252") from None
    return name


@click.command()
@click.argument("topic")
@click.argument("payload", required=False)
@nodes_option
@click.option("--key", default=None, help="Message key. Messages with the same key stay in order.")
@header_option
@click.option("--content-type", default=None, help="Media type of the payload.")
@click.option("--ttl", type=WholeSeconds(), default=None, help="Time to live, such as 90s or 7d.")
@click.option("--delay", type=Duration(), help="Time until subscriptions get it, such as 15m.")
@click.option("--at", metavar="TIME", help="When they get it, such as 2030-01-31T09:00:00Z.")
@click.option(
    "--durability",
    type=str.lower,
    metavar="LEVEL",
    default=None,
    help="memory, disk, quorum or quorum-disk.",
)
@click.option("--id", "name", default=None, help="Idempotency key for deduplicating retries.")
@click.option(
    "--on-duplicate",
    type=click.Choice(["keep", "replace"]),
    default="keep",
    help="Keep the waiting job with this --id, or replace it and restart its delay.",
)
@click.option("--max-delay", type=Duration(), help="Longest total delay of a job that is replaced.")
@click.option(
    "--if-match",
    type=click.IntRange(0),
    default=None,
    help="Publish only if this is the last offset.",
)
@click.option("--partition", type=click.IntRange(0), default=None, help="Target partition.")
@click.option("--count", type=click.IntRange(1), default=None, help="Publish this many copies.")
@click.option("--lines", is_flag=True, help="Publish each line of stdin as it arrives.")
@click.option(
    "--ndjson",
    is_flag=True,
    help="Like --lines, but each line is a message object, as `sub -o ndjson` prints it.",
)
@click.option("--csv", is_flag=True, help="Publish each CSV row of stdin as a JSON object.")
@click.option(
    "--key-field",
    metavar="NAME",
    help="Take the key from this CSV column or, with --lines, JSON field, such as user.id.",
)
@click.option(
    "--delimiter",
    type=_parse_delimiter,
    metavar="CHAR",
    help="CSV delimiter, or tab. Detected by default.",
)
@click.option(
    "--header-line",
    type=click.IntRange(1),
    help="Line of the CSV header. Earlier lines are ignored.",
)
@click.option(
    "--encoding",
    type=_parse_encoding,
    metavar="NAME",
    help="Convert lines from this encoding, such as cp1252 or utf-16, to UTF-8.",
)
@click.option(
    "--import-id", metavar="NAME", help="Name the import, so that piped input can resume."
)
@click.option(
    "--no-resume", is_flag=True, help="Publish every line, even of a file already imported."
)
@click.option(
    "--allow-duplicates",
    is_flag=True,
    help="Resume even if unacknowledged lines may be stored twice.",
)
@click.option("--dry-run", is_flag=True, help="Parse the lines without publishing them.")
@click.option(
    "-q", "--quiet", is_flag=True, help="Print no receipts. Line input shows progress and a total."
)
@click.option("--tombstone", is_flag=True, help="Publish a null value, which deletes --key.")
@encrypt_option
@output_option
def pub(
    topic: str,
    payload: str | None,
    nodes: tuple[str, ...],
    key: str | None,
    headers: tuple[str, ...],
    content_type: str | None,
    ttl: int | None,
    delay: float | None,
    at: str | None,
    durability: str | None,
    name: str | None,
    on_duplicate: OnDuplicate,
    max_delay: float | None,
    if_match: int | None,
    partition: int | None,
    count: int | None,
    lines: bool,
    ndjson: bool,
    csv: bool,
    key_field: str | None,
    delimiter: str | None,
    header_line: int | None,
    encoding: str | None,
    import_id: str | None,
    no_resume: bool,
    allow_duplicates: bool,
    dry_run: bool,
    quiet: bool,
    tombstone: bool,
    encryption: Encryption | None,
    output: str,
) -> None:
    """Publish PAYLOAD (or stdin, when it is - or missing) to TOPIC.

    Use --lines for a file with one event per line, and --csv for a spreadsheet. With --ndjson, a
    line's key, headers and other fields take precedence over the options.
    """
    if lines + ndjson + csv > 1:
        raise click.UsageError("give only one of --lines, --ndjson and --csv")
    if key_field is not None and (key is not None or not (lines or csv)):
        raise click.UsageError("--key-field needs --lines or --csv, and takes no --key")
    if (delimiter or header_line) and not csv:
        raise click.UsageError("--delimiter and --header-line need --csv")
    line_flag = "--csv" if csv else "--ndjson" if ndjson else "--lines"
    lines = lines or ndjson or csv
    if (encoding or dry_run) and not lines:
        raise click.UsageError("--encoding and --dry-run need --lines, --ndjson or --csv")
    _check_resume_options(
        import_id, no_resume=no_resume, allows_duplicates=allow_duplicates, has_lines=lines
    )
    form = None if quiet or dry_run else output
    fields = {field: os.fsencode(value) for field, value in unique_headers(headers).items()}
    raw_key = None if key is None else os.fsencode(key)
    _check_payload_argument(topic, payload, line_flag if lines else None)
    if lines and (name or if_match is not None or partition is not None):
        raise click.UsageError(f"{line_flag} takes no --id, --if-match or --partition")
    if count is not None and (lines or name or if_match is not None):
        raise click.UsageError(f"--count cannot be combined with {line_flag}, --id or --if-match")
    if delay is not None and at is not None:
        raise click.UsageError("--delay cannot be combined with --at")
    if tombstone and (key is None or payload is not None or lines):
        raise click.UsageError(f"--tombstone needs --key, and takes no payload or {line_flag}")
    replacement = _parse_replacement(on_duplicate, max_delay, name)
    _warn_about_request_headers(fields)

    async def publish_one(data: bytes | None) -> int:
        async with single_publisher(nodes, encryption) as publisher:
            publish = partial(
                publisher.publish_new,
                topic,
                PublishOptions(durability, partition, if_match, replacement=replacement),
                Tracing(None, publisher.caller),
                data,
                json=UNSET,
                key=raw_key,
                headers=fields,
                content_type=content_type,
                ttl_s=ttl,
                delay_s=delay,
                at=at,
                idempotency_key=name,
                tombstone=tombstone,
            )
            if count is None and not quiet:
                out.record(receipt_row(await publish()), output)
                return 0
            printer = ReceiptPrinter(form)
            try:
                for _ in range(count or 1):
                    printer.show([await publish()])
            finally:
                printer.end()
        return 0

    async def publish_lines() -> int:
        from sprawl.cli.ctl.messages.csv_parser import CsvParser
        from sprawl.cli.ctl.messages.extended_records import ExtendedPublisher
        from sprawl.cli.ctl.messages.line_parsers import (
            KeyedEventParser,
            LineParser,
            MessageObjectParser,
        )
        from sprawl.cli.ctl.messages.pub_lines import LinePublisher
        from sprawl.cli.ctl.messages.resumable_import import ResumableImport, is_named_file
        from sprawl.client import Client

        template = Outgoing(
            data=b"",
            key=raw_key,
            headers=with_delay(fields, delay, at),
            content_type=content_type,
            ttl_s=ttl,
        )
        parser: LineParser
        if csv:
            parser = CsvParser(
                template, key_field=key_field, delimiter=delimiter, header_line=header_line
            )
        elif key_field is not None:
            parser = KeyedEventParser(template, key_field)
        else:
            parser = MessageObjectParser(template) if ndjson else LineParser(template)
        async with Client(nodes, encryption=encryption) as client, Client(nodes) as reader:
            options = (
                line_flag,
                key,
                key_field,
                headers,
                content_type,
                ttl,
                delay,
                at,
                delimiter,
                header_line,
            )
            resumes = not (dry_run or no_resume) and (
                import_id or is_named_file(sys.stdin.fileno())
            )
            # Scripts publish the same file of lines repeatedly, for example to enqueue daily jobs.
            resumable = ResumableImport(
                reader,
                topic,
                options,
                import_id,
                repeats_finished=not csv,
                allows_duplicates=allow_duplicates,
            )
            producer = client.producer(durability=durability)
            publisher = LinePublisher(
                producer,
                topic,
                parser,
                form,
                extended=ExtendedPublisher(client, topic, durability),
                encoding=encoding,
                is_dry_run=dry_run,
                resumable=resumable if resumes else None,
            )
            return await publisher.run(sys.stdin.fileno())

    if lines:
        run(publish_lines())
    elif tombstone:
        run(publish_one(None))
    else:
        data = read_payload(payload, "use --lines to publish each line as a message")
        if content_type != "application/octet-stream" and (advice := batch_advice(data)):
            out.print_stderr(
                f"warning: the input looks like several messages but is published as one; {advice}"
            )
        run(publish_one(data))


def _parse_replacement(
    on_duplicate: OnDuplicate, max_delay_s: float | None, name: str | None
) -> RequestHeaders:
    if on_duplicate == "replace" and not name:
        raise click.UsageError("--on-duplicate replace needs --id, the id of the job")
    if max_delay_s is not None and (on_duplicate != "replace" or not max_delay_s):
        raise click.UsageError("--max-delay needs --on-duplicate replace, and must be above 0")
    return replacement_headers(on_duplicate, max_delay_s, None, name)


def _check_resume_options(
    import_id: str | None, *, no_resume: bool, allows_duplicates: bool, has_lines: bool
) -> None:
    if import_id is not None and (no_resume or not import_id):
        raise click.UsageError("--import-id needs a name, and cannot be combined with --no-resume")
    if (import_id or no_resume) and not has_lines:
        raise click.UsageError("--import-id and --no-resume need --lines, --ndjson or --csv")
    if allows_duplicates and not has_lines:
        raise click.UsageError("--allow-duplicates needs --lines, --ndjson or --csv")


def read_payload(argument: str | None, advice: str = "send a smaller payload") -> bytes:
    """Return the argument or standard input byte for byte, including any byte order mark."""
    if argument is not None and argument != "-":
        return os.fsencode(argument)
    if sys.stdin.isatty():
        out.print_hint("reading the payload from the terminal; end it with Ctrl-D")
    data = sys.stdin.buffer.read(PAYLOAD_BYTES_MAX + 1)
    if len(data) > PAYLOAD_BYTES_MAX:
        raise TooLarge(f"input exceeds the message limit of {PAYLOAD_BYTES_MAX} bytes; {advice}")
    return data


def _warn_about_request_headers(names: Iterable[str]) -> None:
    """Warn about a ``-H`` that was probably copied from a curl command."""
    for name in names:
        if option := _OPTIONS_BY_HEADER.get(name.lower()):
            out.print_stderr(f"warning: -H {name} only stores a message header; use {option}")


def unique_headers(texts: Sequence[str]) -> dict[str, str]:
    """Parse the values of ``--header``. Raise UsageError if a name is repeated."""
    fields = dict(map(header, texts))
    if len(fields) < len(texts):
        raise click.UsageError("each header name may be given only once")
    return fields


def header(text: str) -> tuple[str, str]:
    """Split ``NAME: VALUE`` or ``NAME=VALUE``. Raise UsageError if it is neither."""
    name, sign, value = text.partition("=")
    # A name may contain a colon, as in ``app:tenant=7``, but not a colon and a space.
    if not sign or ": " in name:
        name, sign, value = map(str.strip, text.partition(": " if ": " in text else ":"))
    if not sign or not name:
        raise click.UsageError(f'header "{text}" is not NAME=VALUE or "NAME: VALUE"')
    return name, value
