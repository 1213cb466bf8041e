"""Have nodes of the programs "merging" and "compacting" merge their segments."""

from pathlib import Path

from tests.support.polling import until


def merge_segments(cluster, kill_after=""):
    """Run a pass on the coordinator, and return that node.

    With ``kill_after``, one of the variant's ``STEPS``, it is killed at that step or after the pass.
    """
    triggers = [(node, Path(f"{node.directory}.merge")) for node in cluster]
    for _, trigger in triggers:
        written = trigger.with_suffix(".merge-request")
        written.write_text(kill_after)
        written.rename(trigger)
    until(lambda: not all(trigger.exists() for _, trigger in triggers))
    coordinator = next(node for node, trigger in triggers if not trigger.exists())
    for _, trigger in triggers:
        trigger.unlink(missing_ok=True)
    if kill_after:
        coordinator.kill()
    return coordinator
