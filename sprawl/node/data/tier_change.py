"""Check that a cluster member starts with the kind of log that it last ran with."""

from sprawl.cluster.alone import is_alone
from sprawl.errors import StartError
from sprawl.node.data.directory import Directory


def require_same_tier(directory: Directory, *, has_disk: bool) -> None:
    """Reject toggling the disk tier of a cluster member, because peers depend on its log."""
    if is_alone(directory.path):
        return
    from sprawl.log.store.volatile import has_volatile, was_replica

    if has_disk:
        is_other, had = was_replica(directory.path), "without a disk tier"
    else:
        is_other = directory.identity.log_start > 0 and not has_volatile(directory.path)
        had = "with a disk tier"
    if is_other:
        node_id = directory.identity.node_id
        raise StartError(
            f"this cluster member last ran {had}, and its peers depend on its data: "
            f"restore that setting, or run sprawlctl cluster remove {node_id}, and start "
            "it with an empty -diskStoragePath",
            code="cannot_join",
        )
