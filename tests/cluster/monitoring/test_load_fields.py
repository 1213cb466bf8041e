"""A member's ``load`` has no schema, so the released field names are pinned here."""

from tests.support.api.calls import ask

RELEASED = {
    "uptime_s",
    "cpu_percent",
    "memory_bytes",
    "disk_percent",
    "connections",
    "messages_received",
    "messages_delivered",
    "requests_forwarded",
    "clock_ahead_s",
    "appended_per_s",
    "appended_bytes_per_s",
    "delivered_per_s",
    "round_trip_s",
    "is_stuck",
    "lacks_store",
}


def test_load_keeps_its_released_fields(cluster):
    members = ask(cluster[0], "/v1/cluster?load=true")["members"]
    load = next(member["load"] for member in members if member["load"])
    assert RELEASED - load.keys() == set()
