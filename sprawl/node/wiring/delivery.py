"""Build subscriptions, consumer groups and webhook delivery."""

import os
import random
from typing import TYPE_CHECKING

from msgspec import Struct

from sprawl import limits
from sprawl.cluster.rehearsal import is_rehearsal
from sprawl.descriptors import connection_budget
from sprawl.node.wiring.context import NodeContext
from sprawl.node.wiring.storage import Storage

if TYPE_CHECKING:
    from sprawl.delivery.groups.offsets import Groups
    from sprawl.delivery.ownership import Ownership
    from sprawl.delivery.push.manager import PushManager
    from sprawl.delivery.subscriptions.manager import Subscriptions


class Delivery(Struct, frozen=True):
    """The delivery components. ``ownership`` is None on a node without a log."""

    subscriptions: Subscriptions
    groups: Groups
    push: PushManager
    ownership: Ownership | None


def build_delivery(context: NodeContext, storage: Storage) -> Delivery:
    """Build the delivery components. A standalone node loads its stored subscriptions now."""
    from sprawl.delivery.groups.offsets import Groups
    from sprawl.delivery.push.connector import Connector
    from sprawl.delivery.push.manager import PushManager
    from sprawl.delivery.state.records import Records, by_slot
    from sprawl.delivery.state.standalone import load_standalone
    from sprawl.delivery.subscriptions.manager import Subscriptions
    from sprawl.upgrade.subscription_records import UnprefixedRecords, migrate_standalone

    settings, now_ns = context.settings, context.view.now_ns
    engine, disk = storage.engine, storage.disk
    records = Records(engine, has_disk=disk is not None, now_ns=now_ns)
    # In a replicated log, each slot's leader loads that slot's subscriptions.
    is_replica = disk is not None and disk.replica.is_replica
    found = {}
    if disk is not None and not is_replica:
        found = load_standalone(migrate_standalone(disk.subscriptions, records), records)
    subscriptions = Subscriptions(
        engine,
        found,
        records,
        now_ns=now_ns,
        slots=range(0 if is_replica else limits.SLOTS_COUNT),
        is_graceful_restart=storage.was_clean_shutdown,
    )
    if disk is not None and not is_replica:
        for slot, stored in by_slot(disk.subscriptions)[0].items():
            subscriptions.table.invalid.load(slot, stored)
            subscriptions.transactions.load_invalid(slot, stored)
    groups = Groups(found, records, engine, now_ns=now_ns)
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
        return Delivery(subscriptions, groups, push, None)

    from sprawl.delivery.ownership import Ownership

    # The records of the startup may include millions of transaction keys.
    disk.subscriptions.clear()
    subscriptions.transactions.receipts.read_sealed = disk.lookups.checkpointed_subscriptions
    expiries = subscriptions.losses.stored_expiries
    context.tasks.start("delivery.expiries", expiries.run(disk.lookups.message_times))
    ownership = Ownership(
        engine,
        records,
        subscriptions,
        groups,
        read_sealed=disk.lookups.checkpointed_subscriptions,
        migration=UnprefixedRecords(records),
        changed=push.sync_subscription,
    )
    return Delivery(subscriptions, groups, push, ownership)
