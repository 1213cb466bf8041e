"""Restore a backup of the deployment on a new node, and compare it with the model."""

from tests.accounting.context import Context
from tests.accounting.model import Violation
from tests.support.api.backups import create_backup, restore_and_start
from tests.support.api.calls import payloads


def check_backup(context: Context) -> None:
    """Check that a restore has every readable message, and none that was removed or aborted."""
    deployment, model = context.deployment, context.model
    node = deployment.make_separate_node(f"restored-{len(context.steps)}")
    backup = node.directory.with_suffix(".backup")
    create_backup(context.choose(deployment.running), backup)
    endpoint = node.settings.get("SPRAWL_S3_ENDPOINT")
    restore_and_start(node, backup, *(["--s3-endpoint", endpoint] if endpoint else []))
    for topic in model.live_topics:
        required = {one.payload for one in topic.readable if not one.removable_by}
        allowed = {
            one.payload for one in topic.messages if not one.removed_by or model.may_reappear(one)
        }
        found = payloads(node, topic.name)
        if len(set(found)) < len(found) or not required <= set(found) <= allowed:
            raise Violation(f"the restored {topic.name} has {found}, expected {sorted(required)}")
    node.kill()
