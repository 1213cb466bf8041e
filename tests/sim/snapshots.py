"""Runs the steps of the production snapshot receiver against simulated disks.

Pages use the native export and install operations. The oracle compares whole logs, so a page also
carries the entries that a snapshot omits, which only the simulated disk records.
"""

import pickle
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from sprawl.cluster.replication.snapshot_state import Drop, Fetch, Install, Save, Step
from sprawl.log.snapshot.messages import Page, Request
from tests.sim.disk import topic_of
from tests.support.fakes.gossip_network import MS

if TYPE_CHECKING:
    from tests.sim.host import Host

_PAGE_ENTRIES: Final = 8


def run_step(host: Host, step: Step) -> None:
    """Run a step in the background. A crash can interrupt it at every ``yield``."""
    work = _run(host, step)

    def resume() -> None:
        try:
            next(work)
        except StopIteration:
            pass
        else:
            host.world.at(host, host.world.rng.randrange(MS, 20 * MS), resume)
        host.turn()

    host.world.at(host, MS, resume)


def _run(host: Host, step: Step) -> Iterator[None]:
    page = None
    match step:
        case Fetch(name, request):
            source, link = host.world.hosts.get(name), host.links.get(name)
            if source and link and source.replicator.context.is_participating:
                page = source.replicator.snapshots.admit(host.name, request) or _read(
                    source, request
                )
            yield
            if page is None or host.links.get(name) is not link:
                host.replicator.snapshots.step_failed()
                return
        case Save(state):
            host.disk.install_state = state
        case Drop(slots):
            host.disk.remember(slots)
            host.world.oracle.forget_slots(host, slots)
            host.log.prepare_drop(slots)
            yield from seal_log(host)
            drop_sealed(host, slots)
        case Install(received):
            yield from _install(host, *pickle.loads(received.content))
    yield
    host.replicator.snapshots.step_finished(page)


def drop_sealed(host: Host, slots: list[int]) -> None:
    """Remove slots whose entries are all sealed from the log and the disk."""
    ids = [topic for topic, number in host.log.drop_slots(slots) if number == 0]
    host.disk.drop(slots, host.engine.topics.states(ids))
    host.world.oracle.forget_slots(host, slots)


def _read(source: Host, request: Request) -> Page:
    if request.mode == "verify":
        return Page()
    ends = source.engine.snapshots.sealed_ends(request.slots)
    count = int.from_bytes(request.cursor) + _PAGE_ENTRIES
    logs = {slot: source.disk.slots[slot][: min(end, count)] for slot, end, *_ in ends}
    ids = {topic for log in logs.values() for entry in log if (topic := topic_of(entry))}
    topics = source.engine.topics.states(sorted(ids))
    if any(end > count for _, end, *_ in ends):
        return Page(count.to_bytes(4), pickle.dumps((topics, logs, [], {}, [])))
    metadata = [source.log.export_metadata(slot) for slot in request.slots]
    return Page(b"", pickle.dumps((topics, logs, ends, source.disk.subscriptions(), metadata)))


def _install(host, topics, logs, ends, records, metadata) -> Iterator[None]:
    log, disk = host.engine.snapshots, host.disk
    for topic in topics:
        host.log.learn_topic(*topic)
    for slot, entries in logs.items():
        disk.install(slot, entries)
        while not log.install_entries(b"".join(filter(topic_of, entries))):
            yield from seal_log(host)
    if not ends:
        end_lsn = host.engine.head_lsn()
        while len(disk.log) < end_lsn:
            yield
        return
    yield from seal_log(host)
    for end in ends:
        log.install_end(end)
        disk.snapshot_ends[end[0]] = end
        prefix = b"/" + end[0].to_bytes(2)
        host.log.append_local_records(end[0], [r for r in records.items() if r[0][:3] == prefix])
    for data in metadata:
        while not host.log.import_metadata(data):
            yield from seal_log(host)
    yield from seal_log(host)
    host.world.snapshots_count += 1


def seal_log(host: Host) -> Iterator[None]:
    end_lsn, is_unblocked = host.engine.head_lsn(), False
    yield
    while host.disk.sealed_lsn < end_lsn:
        is_unblocked = is_unblocked or host.log.unblock_sealing()
        yield
        host.seal(1)
