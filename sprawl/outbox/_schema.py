"""The statements that create the outbox table. Times are seconds since the Unix epoch."""

from typing import Final, Literal

Dialect = Literal["postgresql", "sqlite"]

NOW_S: Final[dict[Dialect, str]] = {
    "postgresql": "date_part('epoch', clock_timestamp())",
    "sqlite": "(julianday('now') - 2440587.5) * 86400",
}
"""An expression for the database's clock, which all relays share."""

_TABLE: Final = """CREATE TABLE IF NOT EXISTS sprawl_outbox (
    id {id},
    job_id text NOT NULL,
    topic text NOT NULL,
    key {bytes},
    payload {bytes} NOT NULL,
    content_type text,
    headers text,
    ttl_s {integer},
    due_at text,
    created_s {float} NOT NULL DEFAULT ({now_s}),
    attempt text,
    error text,
    retry_s {float}
)"""
_INDEX: Final = """CREATE INDEX IF NOT EXISTS sprawl_outbox_held ON sprawl_outbox (topic, key)
    WHERE retry_s IS NOT NULL"""
_NOTIFY: Final = (
    """CREATE OR REPLACE FUNCTION sprawl_outbox_notify() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN NOTIFY sprawl_outbox; RETURN NULL; END'""",
    """CREATE OR REPLACE TRIGGER sprawl_outbox_notify AFTER INSERT ON sprawl_outbox
    FOR EACH STATEMENT EXECUTE FUNCTION sprawl_outbox_notify()""",
)


def schema_statements(dialect: Dialect) -> tuple[str, ...]:
    """Return statements that are safe to repeat."""
    if dialect == "sqlite":
        # Without AUTOINCREMENT, a new row could get the id of one that an operator has just seen.
        row_id = "integer PRIMARY KEY AUTOINCREMENT"
        table = _TABLE.format(
            id=row_id, bytes="blob", integer="integer", float="real", now_s=NOW_S[dialect]
        )
        # Another program's value of the wrong type must fail in its INSERT, not in the relay.
        return f"{table} STRICT", _INDEX
    row_id = "bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY"
    table = _TABLE.format(
        id=row_id, bytes="bytea", integer="bigint", float="float8", now_s=NOW_S[dialect]
    )
    return table, _INDEX, *_NOTIFY
