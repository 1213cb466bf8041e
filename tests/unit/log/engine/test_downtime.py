"""Data removal counts only the time during which a node was running."""

from tests.unit.log.engine.world import SECOND, World, scan_of

DAY = 86_400 * SECOND


def test_downtime_postpones_window_deletion() -> None:
    world = World()
    world.publish("t", 1, ',"ttl_s":60')
    world.seal()
    scan = scan_of(world)
    world.now_ns += 30 * SECOND
    assert scan.obsolete_windows(1) == []
    # Node time jumps after the scan has cached an expiry time.
    world.engine.clock.add_downtime(world.now_ns, world.now_ns + DAY)
    world.now_ns += DAY + 29 * SECOND
    world.engine.sweep(world.now_ns)
    assert world.read("t", b"from=earliest") == [], "delivery goes by node time"
    assert scan.obsolete_windows(1) == []
    assert scan_of(world).obsolete_windows(1) == []
    world.now_ns += 2 * SECOND
    assert scan.obsolete_windows(1) != []


def test_retention_by_age_ignores_downtime() -> None:
    for is_on_disk in (False, True):
        world = World()
        world.publish("t", 1)
        world.engine.topics.put("t", {"retention": {"age_s": 60}})
        world.sync()
        if is_on_disk:
            world.seal()
        world.engine.clock.add_downtime(world.now_ns, world.now_ns + DAY)
        world.now_ns += DAY + 59 * SECOND
        world.engine.sweep(world.now_ns)
        assert world.read("t", b"from=earliest") == [1]
        assert world.engine.retention.overdue(10) == []
        world.now_ns += 2 * SECOND
        world.engine.sweep(world.now_ns)
        assert len(world.engine.retention.overdue(10)) == is_on_disk
        assert world.held("t")["memory"][0] == 0


def test_undelete_grace_period_ignores_downtime() -> None:
    world = World()
    world.publish("t", 1)
    world.sync()
    assert world.engine.topics.delete("t", world.now_ns)
    world.engine.clock.add_downtime(world.now_ns, world.now_ns + 2 * DAY)
    world.now_ns += 2 * DAY + 60 * SECOND
    world.engine.sweep(world.now_ns)
    assert world.engine.topics.undelete("t")
    assert world.read("t", b"from=earliest") == [1]
