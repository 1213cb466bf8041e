"""Reading: pages, cursors, reconnection, gaps."""

import asyncio

import pytest

from sprawl import errors
from sprawl.client import Client, Reader, bounds
from tests.support.fakes.flaky_server import FlakyServer, problem

VALUES = [b"%d" % n for n in range(25)]


async def test_read_without_follow_stops_at_log_end(node: FlakyServer, client: Client) -> None:
    node.partitions["t"] = 1
    node.append("t", *VALUES)
    read = [message async for message in client.read("t", follow=False)]
    assert [message.data for message in read] == VALUES
    assert read[4].id == "aaaaaaaaaaaao-0-4"
    assert read[4].topic == "t"


async def test_several_partitions_are_read_as_json(node: FlakyServer, client: Client) -> None:
    node.partitions["t"] = 2
    node.append("t", *VALUES[:10], partition=0)
    node.append("t", *VALUES[10:], partition=1)
    read = [message async for message in client.read("t", follow=False)]
    assert sorted(int(message.data) for message in read) == list(range(25))
    assert {asked.headers.get("accept") for asked in node.asked[1:]} == {"application/json"}
    only = [message.data async for message in client.read("t", partition=1, follow=False)]
    assert only == VALUES[10:]


@pytest.mark.parametrize("partitions", [1, 2])
async def test_cursor_resumes_after_last_consumed_message(
    node: FlakyServer, client: Client, partitions: int
) -> None:
    node.partitions["t"] = partitions
    node.append("t", *VALUES)
    reader = client.read("t", follow=False)
    first = [await anext(reader) for _ in range(7)]
    cursor = reader.cursor
    await reader.aclose()
    rest = [m async for m in client.read("t", from_=f"cursor:{cursor}", follow=False)]
    assert [message.data for message in first + rest] == VALUES


async def test_limit_ends_the_read(node: FlakyServer, client: Client) -> None:
    node.partitions["t"] = 1
    node.append("t", *VALUES)
    read = [message.data async for message in client.read("t", from_="offset:3", limit=5)]
    assert read == VALUES[3:8]
    assert [m async for m in client.read("t", limit=0)] == []


@pytest.mark.parametrize("failure", ["drop", "hang", problem(503, "draining")], ids=str)
async def test_a_following_read_reconnects_and_misses_nothing(
    node: FlakyServer, client: Client, failure: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bounds, "FOLLOW_WAIT_S", 0.2)
    node.partitions["t"] = 1
    node.append("t", b"before")
    reader = client.read("t", from_="latest")
    node.script.extend([None, failure])
    reading = asyncio.ensure_future(anext(reader))
    while len(node.asked) < 3:  # partitions, first page, the one that fails
        await asyncio.sleep(0)
    node.append("t", b"after")
    assert (await reading).data == b"after"
    await reader.aclose()


async def test_a_gap_is_an_error_and_never_a_silent_skip(node: FlakyServer, client: Client) -> None:
    node.partitions["t"] = 1
    node.append("t", *VALUES)
    node.start_offset = 10
    with pytest.raises(errors.Expired):
        await anext(client.read("t", from_="offset:0"))
    reader = client.read("t", from_="offset:0", on_gap="skip", follow=False)
    assert [message.data async for message in reader] == VALUES[10:]
    assert reader.gaps_count == 1


LOST = [(0, 4, 8, "damaged"), (0, 12, 14, "lost_tail")]


async def until_gap(reader: Reader) -> tuple[list[bytes], errors.LogDamaged]:
    """Collect the messages that a reader yields before it reports a gap."""
    read: list[bytes] = []
    while True:
        try:
            read.append((await anext(reader)).data)
        except errors.LogDamaged as error:
            return read, error


@pytest.mark.parametrize("partitions", [1, 2])
async def test_gap_is_reported_after_preceding_messages(
    node: FlakyServer, client: Client, partitions: int
) -> None:
    node.partitions["t"] = partitions
    node.append("t", *VALUES)
    node.gaps = LOST
    read, error = await until_gap(client.read("t", follow=False))
    assert read == VALUES[:4]
    assert "offsets 4 to 7 of partition 0 (damaged); resume with" in error.detail
    read, error = await until_gap(client.read("t", from_=f"cursor:{error.members['cursor']}"))
    assert read == VALUES[8:12]
    assert "offsets 12 to 13 of partition 0 (lost_tail); resume with" in error.detail
    rest = client.read("t", from_=f"cursor:{error.members['cursor']}", follow=False)
    assert [message.data async for message in rest] == VALUES[14:]


@pytest.mark.parametrize("partitions", [1, 2])
async def test_only_explicit_skip_passes_a_gap(
    node: FlakyServer, client: Client, partitions: int
) -> None:
    node.partitions["t"] = partitions
    node.append("t", *VALUES)
    node.gaps = LOST
    reader = client.read("t", follow=False)
    assert [(await anext(reader)).data for _ in range(4)] == VALUES[:4]
    kept = f"cursor:{reader.cursor}"
    for again in (reader, reader, client.read("t", from_=kept)):
        read, error = await until_gap(again)
        assert (read, f"cursor:{again.cursor}") == ([], kept)
        assert "offsets 4 to 7 " in error.detail
    skipping = client.read("t", from_=kept, on_gap="skip", follow=False)
    assert [message.data async for message in skipping] == VALUES[8:12] + VALUES[14:]
    assert skipping.gaps_count == 2


async def test_gap_at_end_of_topic_is_reported(node: FlakyServer, client: Client) -> None:
    node.partitions["t"] = 1
    node.append("t", *VALUES[:8])
    node.gaps = [(0, 4, 8, "damaged")]
    assert (await until_gap(client.read("t", follow=False)))[0] == VALUES[:4]
    read = [message.data async for message in client.read("t", limit=4)]
    assert read == VALUES[:4], "the limit ends it before the gap"


async def test_gap_does_not_block_other_partitions(node: FlakyServer, client: Client) -> None:
    node.partitions["t"] = 2
    node.append("t", *VALUES[:10], partition=0)
    node.append("t", *VALUES[10:], partition=1)
    node.gaps = [(0, 4, 8, "damaged")]
    read, error = await until_gap(client.read("t", follow=False))
    assert read == VALUES[:4] + VALUES[10:]
    rest = client.read("t", from_=f"cursor:{error.members['cursor']}", follow=False)
    assert [message.data async for message in rest] == VALUES[8:10]


async def test_an_unknown_topic_is_not_found(client: Client) -> None:
    with pytest.raises(errors.NotFound):
        await anext(client.read("none"))


async def test_pages_return_the_same_messages(node: FlakyServer, client: Client) -> None:
    node.partitions["t"] = 1
    node.append("t", *VALUES)
    pages = [page async for page in client.read("t", follow=False, limit=11).pages()]
    assert [message.data for page in pages for message in page] == VALUES[:11]
