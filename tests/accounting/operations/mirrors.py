"""Create mirror topics and import records into them."""

from tests.accounting.context import Context, NotApplicable
from tests.accounting.operations.registry import Uses, operation
from tests.accounting.operations.topics import TOPICS_MAX, delete_and_record
from tests.support.api.imports import SOURCE


@operation(2, Uses.USER | Uses.CONVERGED)
def create_mirror(context: Context) -> None:
    """Replace a topic by a mirror. The next publish to it promotes it."""
    model = context.model
    if len(model.topics) >= TOPICS_MAX:
        raise NotApplicable
    old = context.choose([one for one in model.live_topics if one.name in context.user.topics])
    delete_and_record(context, old)
    context.create_topic(old.name, mirror=SOURCE)
    model.topics[-1].imported_ends = [0] * model.topics[-1].partition_count
    import_records(context)


@operation(12, Uses.PRODUCER)
def import_records(context: Context) -> None:
    topic = context.choose([one for one in context.model.live_topics if one.imported_ends])
    for partition in range(topic.partition_count):
        context.import_records(topic, partition)
