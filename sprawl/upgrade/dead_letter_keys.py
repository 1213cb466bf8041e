"""The idempotency key that version 0.2.0 gives a dead letter.

Every node uses it while a member runs that version, because a dead letter that one node stored
may be stored again by the partition's next leader. The key is predictable, and has no seek count.
"""


def dead_letter_key_in_upgrade(subscription_id: int, message_id: str) -> str:
    """Return the key for a message id, or for the id that the copies of a message share."""
    # A shared id ends with a redrive count, which is empty at first. Version 0.2.0 has none.
    return f"{subscription_id:x}/{message_id.removesuffix('/')}"
