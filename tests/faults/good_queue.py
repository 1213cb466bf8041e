"""Generate valid subscription histories from a seed.

They include keyed messages, competing consumers, expired leases and crashes with acks in flight.
"""

import random
from typing import Final

from tests.faults.history import Event

LEASE_S: Final = 30
_STEP_NS: Final = 1_000_000
_PLACE: Final = {"topic": "jobs", "partition": 0}
_QUEUE: Final = {**_PLACE, "subscription": "work"}


def good_queue(seed: int, messages: int = 200, keys: int = 10, consumers: int = 4) -> list[Event]:
    """Generate a history in which every message is eventually acknowledged."""
    draw = random.Random(seed)
    now = 1_000 * LEASE_S * 1_000 * _STEP_NS
    events = [_publish(draw, offset, keys, now + offset) for offset in range(messages)]
    entries = [[event["offset"], event["msg_id"], event["hash"], 1] for event in events]
    of_key = [event["key"] for event in events]
    now += messages + _STEP_NS
    left = list(range(messages))
    while left:
        firsts = {of_key[offset]: offset for offset in reversed(left)}
        free = sorted(firsts.values())
        draw.shuffle(free)
        fate = draw.choices(["ack", "lease", "death"], [8, 1, 1])[0]
        gives = []
        for consumer in range(consumers):
            seen = [list(entries[offset]) for offset in sorted(free[consumer::consumers])]
            for offset, *_ in seen:
                entries[offset][3] += 1
            if seen:
                asked = {"t_inv": now, "t_ret": now + _STEP_NS, "proc": f"worker-{consumer}"}
                gives.append({**_QUEUE, **asked, "op": "give", "lease_s": LEASE_S, "seen": seen})
        events += gives
        now += 2 * _STEP_NS
        if fate == "lease":
            now += LEASE_S * 1_000 * _STEP_NS
        if fate == "death":
            events.append({"t": now, "fault": "Kill9", "target": "node", "phase": "start"})
        for give in gives:
            result = {"ack": "ok", "lease": "stale", "death": "unknown"}[fate]
            results = [[offset, result] for offset, *_ in give["seen"]]
            reported = {"t_inv": now, "t_ret": now + _STEP_NS, "proc": give["proc"]}
            events.append({**_QUEUE, **reported, "op": "ack", "results": results})
            # An ack with no response was applied either completely or not at all.
            if fate == "ack" or (fate == "death" and draw.random() < 0.5):
                left = [offset for offset in left if [offset, result] not in results]
        now += 2 * _STEP_NS
        if fate == "death":
            events.append({"t": now, "fault": "Kill9", "target": "node", "phase": "done"})
            now += _STEP_NS
    final = {**_PLACE, "t_inv": now, "t_ret": now + _STEP_NS, "proc": "final", "from": 0}
    seen = [[offset, msg_id, content, 1] for offset, msg_id, content, _ in entries]
    events.append({**final, "op": "poll", "seen": seen, "final": True, "up_to_date": True})
    return [*events, {**_QUEUE, "t_inv": now, "op": "settled", "offset": messages}]


def _publish(draw: random.Random, offset: int, keys: int, now: int) -> Event:
    return {
        **_PLACE,
        "t_inv": now,
        "t_ret": now + 1,
        "op": "pub",
        "key": f"k{draw.randrange(keys)}",
        "msg_id": f"{offset}",
        "hash": f"{draw.getrandbits(64):016x}",
        "level": "disk",
        "outcome": "ok",
        "offset": offset,
        "reached": "disk",
    }
