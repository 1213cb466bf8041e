"""Scripted Kafka brokers on loopback, which fail in ways that a real one rarely shows."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace
from uuid import UUID

from sprawl.kafka.codec import Decoder, encode_response
from sprawl.kafka.errors import ErrorCode
from sprawl.mirror.acls import Acl
from sprawl.mirror.admin_client import apis
from sprawl.mirror.kafka_cluster import KafkaCluster

_APIS = [one for one in vars(apis).values() if isinstance(one, apis.Api)]


class FakeBroker:
    """``groups`` maps a name to a type and its offsets in the topic "t". ``overrides`` replace responses."""

    def __init__(self, cluster):
        self.cluster, self.port = cluster, 0
        self.groups, self.unlisted, self.overrides = {}, set(), {}
        self.in_transaction = set()
        self.defaults, self.stale = {"retention.ms": "-1", "retention.bytes": "-1"}, None
        self.versions_max = {
            one.key: one.version_max for one in sorted(_APIS, key=lambda it: it.version_max)
        }
        self.writers = set()

    async def serve(self, reader, writer):
        self.writers.add(writer)
        try:
            while True:
                decoder = Decoder(
                    await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
                )
                key, version, number, _ = decoder.header
                name = next(one.name for one in _APIS if one.key == key)
                fields = self.overrides.get(name) or getattr(self, f"_on_{name.lower()}")(
                    decoder.body()
                )
                writer.write(encode_response(key, version, number, fields))
        except asyncio.IncompleteReadError, ConnectionError:
            writer.close()

    def freeze(self):
        """Keep responding with the cluster's current ACLs and configs, until ``stale`` is reset."""
        self.stale = SimpleNamespace(
            acls=set(self.cluster.acls), configs=dict(self.cluster.configs)
        )

    def disconnect(self):
        for writer in self.writers:
            writer.transport.abort()

    def _on_apiversions(self, _request):
        return {
            "api_keys": [{"api_key": at, "max_version": it} for at, it in self.versions_max.items()]
        }

    def _on_metadata(self, request):
        cluster = self.cluster
        brokers = [
            {"node_id": at, "host": "127.0.0.1", "port": it.port}
            for at, it in enumerate(cluster.brokers)
        ]
        names = cluster.topics if request.topics is None else [one.name for one in request.topics]
        topics = [
            {
                "name": name,
                "topic_id": UUID(int=cluster.topic_id),
                "partitions": [
                    {"partition_index": number, "leader_id": cluster.topics[name]}
                    for number in range(cluster.partitions_count)
                ],
            }
            for name in names
        ]
        return {"brokers": brokers, "cluster_id": cluster.cluster_id, "topics": topics}

    def _on_listgroups(self, _request):
        listed = {name: it for name, it in self.groups.items() if name not in self.unlisted}
        return {
            "groups": [{"group_id": name, "group_type": kind} for name, (kind, _) in listed.items()]
        }

    def _on_findcoordinator(self, request):
        broker = next((one for one in self.cluster.brokers if request.key in one.groups), self)
        return {"host": "127.0.0.1", "port": broker.port}

    def _on_offsetfetch(self, request):
        def describe(name):
            offset = self.groups.get(name, (None, -1))[1]
            partition = {"committed_offset": offset, "start_offset": offset, "metadata": "é"}
            if name in self.in_transaction and getattr(request, "require_stable", False):
                partition = {"committed_offset": -1, "error_code": ErrorCode.unstable_offset_commit}
            return {
                "group_id": name,
                "topics": [{"name": "t", "topic_name": "t", "partitions": [partition]}],
            }

        if hasattr(request, "groups"):
            return {"groups": [describe(one.group_id) for one in request.groups]}
        return describe(request.group_id)

    _on_describesharegroupoffsets = _on_offsetfetch

    def _on_describeconfigs(self, request):
        view = self.stale or self.cluster
        configs = [
            {"name": name, "value": value, "config_source": 1 if name in view.configs else 4}
            for name, value in (self.defaults | view.configs).items()
        ]
        names = (one.resource_name for one in request.resources)
        return {"results": [{"resource_name": name, "configs": configs} for name in names]}

    def _on_describeacls(self, _request):
        items = [
            {**one._asdict(), "pattern_type": one.resource_pattern_type}
            for one in (self.stale or self.cluster).acls
        ]
        return {"resources": [{**one, "acls": [one]} for one in items]}

    def _on_createacls(self, request):
        self.cluster.acls |= {
            Acl(*(getattr(one, name) for name in Acl._fields)) for one in request.creations
        }
        return {"results": [{}] * len(request.creations)}

    def _on_deleteacls(self, request):
        for one in request.filters:
            resource = one.resource_type_filter, one.resource_name_filter, one.pattern_type_filter
            self.cluster.acls.remove(
                Acl(
                    *resource,
                    one.principal_filter,
                    one.host_filter,
                    one.operation,
                    one.permission_type,
                )
            )
        return {"filter_results": [{}] * len(request.filters)}


class FakeCluster:
    """``topics`` maps a name to the leader of its partitions. All share ``configs``."""

    def __init__(self, brokers_count):
        self.brokers = [FakeBroker(self) for _ in range(brokers_count)]
        self.topics, self.acls, self.cluster_id, self.topic_id = {"t": 0}, set(), "east", 7
        self.configs, self.client, self.partitions_count = {}, None, 1


@asynccontextmanager
async def fake_cluster(brokers_count=1):
    """Yield a cluster whose ``client`` does not repeat requests."""
    cluster = FakeCluster(brokers_count)
    async with AsyncExitStack() as stack:
        for broker in cluster.brokers:
            broker.server = await asyncio.start_server(broker.serve, "127.0.0.1", 0)
            broker.port = broker.server.sockets[0].getsockname()[1]
            await stack.enter_async_context(broker.server)
            stack.callback(broker.disconnect)
        cluster.client = KafkaCluster({"bootstrap.servers": f"127.0.0.1:{cluster.brokers[0].port}"})
        cluster.client.patience_s = 0
        stack.callback(cluster.client.close)
        yield cluster
