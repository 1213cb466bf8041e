"""Build subscriptions, consumer groups and webhook delivery."""

import os
import random
from typing import TYPE_CHECKING

from msgspec import Struct

from sprawl.cluster.rehearsal import is_rehearsal
from sprawl.node.wiring.context import NodeContext
from sprawl.node.wiring.storage import Storage
from sprawl.system.descriptors import connection_budget

if TYPE_CHECKING:
    from sprawl.delivery.ownership import Ownership
    from sprawl.delivery.push.manager import PushManager
    from sprawl.delivery.slot_state import SlotState


class Delivery(Struct, frozen=True):
    """The delivery components. ``ownership`` is None on a node without a log."""

    state: SlotState
    push: PushManager
    ownership: Ownership | None


def build_delivery(context: NodeContext, storage: Storage) -> Delivery:
    """Build the delivery components. A standalone node loads its stored state now."""
    from sprawl.delivery.push.connector import Connector
    from sprawl.delivery.push.manager import PushManager
    from sprawl.delivery.slot_state import SlotState
    from sprawl.delivery.state.records import Records
    from sprawl.upgrade.subscription_records import UnprefixedRecords, migrate_standalone

    settings, now_ns = context.settings, context.view.now_ns
    engine, disk = storage.engine, storage.disk
    records = Records(engine, has_disk=disk is not None, now_ns=now_ns)
    # In a replicated log, each slot's leader loads that slot's records.
    is_replica = disk is not None and disk.replica.is_replica
    found = {} if disk is None or is_replica else disk.subscriptions
    is_clean = storage.was_clean_shutdown
    state = SlotState(engine, records, now_ns=now_ns, is_restart=is_clean or bool(found))
    if not is_replica:
        state.load_standalone(migrate_standalone(found, records), has_crashed=not is_clean)
    subscriptions = state.subscriptions
    push = PushManager(
        subscriptions,
        connector=Connector(
            settings.push_allow, settings.push_secrets_dir, proxy_url=settings.push_proxy
        ),
        shared_connections_max=connection_budget(settings.connections_max).shared_webhooks,
        is_enabled=not (settings.start_fenced or is_rehearsal(context.directory.path)),
        spawn=context.tasks.start,
        now_ns=now_ns,
        rng=random.Random(os.urandom(8)),  # noqa: S311 # jitter
    )
    if disk is None:
        return Delivery(state, push, None)

    from sprawl.delivery.ownership import Ownership

    # The records of the startup may include millions of transaction keys.
    disk.subscriptions.clear()
    state.transactions.receipts.read_sealed = disk.lookups.checkpointed_subscriptions
    expiries = subscriptions.losses.stored_expiries
    context.tasks.start("delivery.expiries", expiries.run(disk.lookups.message_times))
    subscriptions.loader.on_moved = push.sync_subscription
    ownership = Ownership(
        engine,
        state,
        read_sealed=disk.lookups.checkpointed_subscriptions,
        migration=UnprefixedRecords(records),
    )
    return Delivery(state, push, ownership)
