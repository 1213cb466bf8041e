"""The idempotency key that version 0.2.0 gives a dead letter.

Every node uses it while a member runs that version, because a dead letter that one node stored
may be stored again by the partition's next leader.
"""


def dead_letter_key_in_upgrade(subscription_id: int, message_id: str) -> str:
    """Return the key for a message id, or for the id that the copies of a message share."""
    # That version's shared ids have no redrive count.
    return f"{subscription_id:x}/{message_id.removesuffix('/0')}"
