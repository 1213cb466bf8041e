"""Faults that reviews found in the server, planted again by undoing their fixes.

They measure what random seeds find. A seed finds a fault only if it fails for that reason, and
passes without the fault. A new operation changes what every seed draws, so no seed is kept here.
"""

from typing import Final

from sprawl.broker.dead_letters import redrive_runner
from sprawl.broker.replies import ReplyStore
from sprawl.broker.reply_forwarder import ReplyForwarder
from sprawl.cloud.tools import restore
from sprawl.cluster.control.consensus import Consensus
from sprawl.cluster.replication.barrier import Barrier
from sprawl.errors import Conflict
from tests.simulation.planted_bugs.bug import PlantedBug


def _redrive_blocked() -> None:
    """A dead letter from a topic that the subscription no longer reads ends a redrive."""
    is_from_removed_topic = redrive_runner._is_from_removed_topic

    def reject(letter, live):
        if is_from_removed_topic(letter, live):
            raise Conflict(f"dead letter {letter.id} is from a topic that is no longer read")
        return False

    redrive_runner._is_from_removed_topic = reject


def _replies_not_forwarded() -> None:
    """An unreceived reply stays on the previous leader of its slot."""

    async def keep(_self):
        pass

    ReplyForwarder.forward = keep
    ReplyStore.persist = lambda *_: None


def _mirror_gaps_not_restored() -> None:
    """A restore from the bucket omits the offset gaps of mirrors."""
    restore.hidden_offset_states = lambda *_: {}


def _successor_elects_itself() -> None:
    """A node elects itself if a Raft snapshot names an earlier node with its id as sole voter."""
    Consensus.predates_join = lambda _: False


def _erasure_skips_followers() -> None:
    """An erasure does not wait for the followers if one node leads every slot."""
    start = Barrier.start
    Barrier.start = lambda self, done, **_: start(self, done)


BUGS: Final = {
    "redrive-blocked": PlantedBug(_redrive_blocked),
    "replies-not-forwarded": PlantedBug(_replies_not_forwarded),
    "mirror-gaps-not-restored": PlantedBug(_mirror_gaps_not_restored),
    "successor-elects-itself": PlantedBug(_successor_elects_itself),
    "erasure-skips-followers": PlantedBug(_erasure_skips_followers),
}
