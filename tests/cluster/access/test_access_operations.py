"""Every operation gets the same decision through each front end, and when it is forwarded.

Each request goes to every node of a cluster, so that some forward it.
"""

import json
import time
from base64 import b64encode
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from itertools import product
from types import SimpleNamespace
from unittest.mock import patch

import httpx
import msgspec
import pytest
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect as connect_websocket

from sprawl.broker.messages.publish import Record
from sprawl.broker.operation_table import key_overrides
from sprawl.broker.operation_table.cancellation import CancelMessage
from sprawl.broker.operation_table.execution import authorize
from sprawl.broker.operation_table.heartbeats import SendHeartbeat
from sprawl.broker.operation_table.members import ListLeaderMoves
from sprawl.broker.operation_table.promotion import PromoteMessage
from sprawl.broker.operation_table.row import Execution
from sprawl.broker.operation_table.rows import BY_AUDIT_NAME, OPERATIONS
from sprawl.broker.operation_table.task_failures import CountFailures
from sprawl.broker.operations.requests import (
    groups,
    job_batches,
    messages,
    monitoring,
    schedules,
    sqs_queues,
    subscriptions,
    topics,
)
from sprawl.broker.operations.requests.base import Caller
from sprawl.broker.operations.requests.steps import ApplySteps
from sprawl.delivery.schedules.config import ScheduleConfig
from sprawl.delivery.state.config import read_config
from sprawl.edge.audit import is_audited
from sprawl.edge.endpoints import ENDPOINTS
from sprawl.errors import NotAllowed
from sprawl.kafka.errors import ErrorCode
from sprawl.security.principal import Principal
from tests.support.api.calls import retry_unavailable
from tests.support.kafka import wire
from tests.support.kafka.acls import create_acls
from tests.support.kafka.nodes import connect
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import until_settled
from tests.support.nodes.variants import PROGRAMS, operation_route
from tests.support.security.users import Admin

TOPIC, NEW_TOPIC, QUEUE, NEW_QUEUE, HOOK, GROUP = "t.a", "t.b", "q-a", "q-b", "q-hook", "q-group"
READ = {"read": ["t.>"]}
CONSUME = ("allow read topic t.*", "allow read group q-*")
# The rights of each user, followed by its ACLs.
PRINCIPALS = {
    "admin": ({"admin": True},),
    "monitor": ({"monitor": True},),
    "observer": ({"describe": ["t.>"]},),
    "viewer": ({"fetch": ["t.>"]},),
    "producer": ({"publish": ["t.>"]},),
    "manager": ({"manage": ["t.>"]},),
    "reader": (READ,),
    "creator": (READ | {"publish": ["t.>"]},),
    "owner": (READ | {"subscriptions": ["*"]},),
    "other-names": (READ | {"subscriptions": ["other-*"]},),
    "other-topics": ({right: ["other.>"] for right in ("read", "publish", "manage")},),
    "denied-topic": (READ | {"publish": ["t.>"], "manage": ["t.>"]}, "deny all topic t.*"),
    "denied-group": (READ | {"subscriptions": ["*"]}, "deny all group q-*"),
    "acl-none": ({},),
    **{
        f"acl-topic-{one}": ({}, f"allow {one} topic t.*")
        for one in "read write create delete alter alter_configs describe describe_configs".split()
    },
    **{
        f"acl-group-{one}": ({}, f"allow {one} group q-*")
        for one in ("delete", "alter_configs", "describe_configs")
    },
    "acl-consumer": ({}, *CONSUME),
    "acl-editor": ({}, *CONSUME, "allow alter_configs group q-*", "allow all topic q-*"),
    "acl-owner": ({}, *CONSUME, "allow delete group q-*"),
    "acl-cluster": ({}, "allow all cluster kafka-cluster"),
}
# The documented differences, by case, front end and principal.
EXCEPTIONS = {
    # As in Kafka, Delete on the cluster applies only to DeleteTopics.
    ("delete topic", "kafka", "acl-cluster"),
    # The legacy API lets a creator end its temporary subscription.
    ("delete subscription", "legacy", "creator"),
}
DENIED = {
    ErrorCode.topic_authorization_failed,
    ErrorCode.group_authorization_failed,
    ErrorCode.cluster_authorization_failed,
}
WRONG_BROKER = {ErrorCode.not_leader_or_follower, ErrorCode.not_coordinator}
WORKER = subscriptions.WorkerIdentity(b"", "")
QUEUE_FIELDS = {"topics": [TOPIC], "idle_expiry_s": 3_600, "max_in_flight": 7, "from": "earliest"}
SCHEDULE = {"topic": TOPIC, "every_s": 86_400, "payload": "x"}


class Client:
    """One user's connections. Each method returns whether a node allowed the request."""

    def __init__(self, stack, nodes, token):
        self.headers = {"Authorization": f"Bearer {token}"}
        self.session = stack.enter_context(
            httpx.Client(headers=self.headers, timeout=60, verify=False)
        )
        self.wires = {node.name: stack.enter_context(connect(node)) for node in nodes}
        for one in self.wires.values():
            assert not one.login(token).error_code

    def request(self, node, method, path, body=None):
        return retry_unavailable(lambda: self.session.request(method, node.url + path, json=body))

    def http(self, node, method, path, body=None, shows=""):
        response = self.request(node, method, path, body)
        # Every resource exists, so a 404 hides one.
        assert response.is_success or response.status_code in (403, 404), response.text
        return response.is_success and shows in response.text

    def operation(self, node, operation):
        body = b64encode(msgspec.msgpack.encode([operation, None, 0])).decode()
        return self.http(node, "POST", operation_route.PATH, body)

    def kafka(self, node, key, version, fields):
        """Send the request to ``node``, or to the node that can serve it."""
        for name in (node.name, *self.wires):
            codes = wire.error_codes(self.wires[name].call(key, version, fields))
            if not codes & WRONG_BROKER:
                break
        assert codes <= DENIED, codes
        return not codes

    def websocket(self, node, path):
        url = node.url.replace("http", "ws") + path
        try:
            with connect_websocket(url, additional_headers=self.headers, proxy=None):
                return True
        except InvalidStatus as error:
            if error.response.status_code != 403:
                raise
            return False


def http(*arguments, **options):
    return lambda client, node: client.http(node, *arguments, **options)


def kafka(*arguments):
    return lambda client, node: client.kafka(node, *arguments)


def websocket(path):
    return lambda client, node: client.websocket(node, path)


def kafka_topics(key, version, name=TOPIC, **fields):
    return kafka(
        key, version, {"topics": [{"name": name, **fields}], "timeout": timedelta(seconds=30)}
    )


def kafka_configs(key, version, kind, name, **fields):
    resource = {"resource_type": kind, "resource_name": name, **fields}
    return kafka(key, version, {"resources": [resource]})


@dataclass
class Case:
    """``allowed`` lists some users that must succeed. ``undo`` runs after each success."""

    operations: list
    front_ends: dict
    allowed: str
    undo: list = field(default_factory=list)


def cases(topic_id, message_id):
    topic, queue = f"/v1/topics/{TOPIC}", f"/v1/subscriptions/{QUEUE}"
    message, schedule = f"/v1/messages/{message_id}", "/v1/schedules/daily"
    batch = Record(TOPIC, b"k", b"x", []).encode(time.time_ns())
    new_topic = ("admin", "DELETE", f"/v1/topics/{NEW_TOPIC}")
    spare, put_spare = "t.spare", ("admin", "PUT", "/v1/topics/t.spare", {})
    put_queue = ("creator", "PUT", f"{queue}?replace=true", QUEUE_FIELDS)
    put_schedule = ("creator", "PUT", schedule, SCHEDULE)
    # It stays completed, whatever the other cases do to its subscription.
    job_batch, no_jobs = "/v1/job-batches/doc", {"subscription": QUEUE, "jobs": []}
    put_job_batch = ("creator", "PUT", job_batch, no_jobs)
    with_final_job = no_jobs | {"then": {"topic": TOPIC, "payload": "x", "delay_s": 3_600}}
    put_group = ("admin", "PUT", f"/consumer-groups/{GROUP}", {"topic": TOPIC})
    stored = read_config(QUEUE, QUEUE_FIELDS).document()
    ttl, timeout = {"ttl_s": 86_400}, {"name": "consumer.session.timeout.ms", "value": "50000"}
    return {
        "create topic": Case(
            [topics.PutTopic(NEW_TOPIC, {}, mode) for mode in ("any", "create")],
            {
                "http": http("PUT", f"/v1/topics/{NEW_TOPIC}", {}),
                "kafka": kafka_topics(19, 5, NEW_TOPIC, num_partitions=1, replication_factor=-1),
            },
            "manager acl-topic-create acl-cluster",
            [new_topic],
        ),
        "configure topic": Case(
            [topics.PutTopic(spare, ttl, mode) for mode in ("any", "update")],
            {
                "http": http("PUT", f"/v1/topics/{spare}", ttl),
                "kafka": kafka_configs(
                    44, 1, 2, spare, configs=[{"name": "retention.ms", "value": "86400000"}]
                ),
            },
            "manager acl-topic-alter_configs",
        ),
        "add partitions": Case(
            [topics.PutTopic(spare, {"partitions": 2})],
            {
                "http": http("PUT", f"/v1/topics/{spare}", {"partitions": 2}),
                "kafka": kafka_topics(37, 2, spare, count=2, assignments=None),
            },
            "manager acl-topic-alter",
            [("admin", "DELETE", f"/v1/topics/{spare}"), put_spare],
        ),
        "delete topic": Case(
            [topics.DeleteTopic(spare)],
            {
                "http": http("DELETE", f"/v1/topics/{spare}"),
                "kafka": kafka(20, 4, {"topic_names": [spare], "timeout": timedelta(seconds=30)}),
            },
            "manager acl-topic-delete",
            [put_spare],
        ),
        "purge topic": Case(
            [topics.PurgeTopic(TOPIC, topic_id, [0])],
            {
                "http": http("POST", f"{topic}:purge", {"below": [0]}),
                "kafka": kafka_topics(21, 2, partitions=[{"partition_index": 0, "offset": 0}]),
            },
            "manager acl-topic-delete",
        ),
        "show topic settings": Case(
            [topics.DescribeTopic(TOPIC)],
            {"http": http("GET", topic, shows="ttl_s"), "kafka": kafka_configs(32, 4, 2, TOPIC)},
            "observer viewer producer manager acl-topic-describe_configs",
        ),
        "publish": Case(
            [
                messages.PublishRecord(TOPIC, batch, None, ""),
                messages.PublishRecords(TOPIC, 0, batch),
            ],
            {
                "http": http("POST", f"{topic}/messages", {"a": 1}),
                "transaction": http(
                    "POST", "/v1/transactions", {"messages": [{"topic": TOPIC, "json": 1}]}
                ),
                "legacy": http("POST", "/publish", {"topic": TOPIC, "payload": "x"}),
                "kafka": kafka(wire.PRODUCE, 8, wire.produce_request(TOPIC, wire.batch(b"x"))),
            },
            "producer acl-topic-write",
        ),
        "read": Case(
            [messages.ReadPartition(TOPIC, 0, "offset:0", {})],
            {
                "http": http("GET", f"{topic}/messages?from=earliest&wait=0"),
                "websocket": websocket(f"{topic}/messages"),
                "kafka": kafka(wire.FETCH, 11, wire.fetch_request(TOPIC)),
            },
            "viewer reader acl-topic-read",
        ),
        "create subscription": Case(
            [subscriptions.PutSubscription(NEW_QUEUE, {"topics": [TOPIC]})],
            {
                "http": http("PUT", f"/v1/subscriptions/{NEW_QUEUE}", {"topics": [TOPIC]}),
                "legacy": http("POST", "/subscribe", {"topic": TOPIC, "id": NEW_QUEUE}),
            },
            "reader acl-editor",
            [("admin", "DELETE", f"/v1/subscriptions/{NEW_QUEUE}")],
        ),
        "edit subscription": Case(
            [
                subscriptions.PutSubscription(QUEUE, QUEUE_FIELDS | {"lease_s": 5}, replaces=True),
                subscriptions.PatchSubscription(
                    QUEUE, {"lease_s": 5}, stored, stored | {"lease_s": 5}
                ),
            ],
            {
                "put": http("PUT", f"{queue}?replace=true", QUEUE_FIELDS | {"lease_s": 5}),
                "patch": http("PATCH", queue, {"lease_s": 5}),
            },
            "creator owner acl-editor",
            [put_queue],
        ),
        "show subscription": Case(
            [subscriptions.DescribeSubscription(QUEUE)],
            {"http": http("GET", queue), "list": http("GET", "/v1/subscriptions", shows=QUEUE)},
            "observer reader acl-consumer",
        ),
        "delete subscription": Case(
            [subscriptions.DeleteSubscription(QUEUE)],
            {"http": http("DELETE", queue), "legacy": http("DELETE", f"/subscribe/{QUEUE}")},
            "owner acl-owner",
            # A job batch belongs to the subscription that had the name at its submission.
            [put_queue, ("admin", "DELETE", job_batch), put_job_batch],
        ),
        "seek, pause and resume": Case(
            [
                subscriptions.SeekSubscription(QUEUE, "earliest"),
                subscriptions.SeekSubscription(QUEUE, [(TOPIC, 0, 0)]),
                subscriptions.PauseSubscription(QUEUE),
                subscriptions.ResumeSubscription(QUEUE),
            ],
            {
                "seek": http("POST", f"{queue}:seek", {"from": "earliest"}),
                **{verb: http("POST", f"{queue}:{verb}") for verb in ("pause", "resume")},
            },
            "creator owner acl-editor",
        ),
        "override a key": Case(
            [],
            {"http": http("PATCH", f"{queue}/keys", {"key": "k", "paused": False})},
            "creator owner acl-editor",
        ),
        "list key overrides": Case(
            [],
            {"http": http("GET", f"{queue}/keys")},
            "owner acl-consumer",
        ),
        "consume": Case(
            [
                subscriptions.PullMessages(QUEUE, WORKER, 1, 1_000),
                subscriptions.SettleMessages(QUEUE, WORKER, subscriptions.AckCommand("ack", ["x"])),
                subscriptions.ExplainDelivery(QUEUE, message_id),
            ],
            {
                "pull": http("POST", f"{queue}:pull", {"max": 1}),
                "websocket": websocket(f"{queue}:pull"),
                "explain": http("GET", f"{queue}/messages/{message_id}"),
                **{
                    verb: http("POST", f"{queue}:{verb}", {"ack_ids": ["x"]})
                    for verb in ("ack", "nack", "extend", "term", "heartbeat")
                },
                "steps": http("POST", f"{queue}:steps", {"jobs": [{"ack_id": "x"}]}),
            },
            "owner acl-consumer",
        ),
        **{
            f"change messages of {name}": Case(
                [
                    subscriptions.RetryMessages(name),
                    subscriptions.PromoteDelivery(name, message_id),
                    subscriptions.CancelDelivery(name, message_id),
                ],
                {
                    "retry": http("POST", f"/v1/subscriptions/{name}:retry"),
                    **{
                        verb: http("POST", f"{message}:{verb}", {"subscription": name})
                        for verb in ("promote", "cancel")
                    },
                },
                allowed,
            )
            for name, allowed in ((QUEUE, "owner acl-consumer"), (HOOK, ""))
        },
        "show group config": Case(
            [groups.DescribeGroupConfig(GROUP)],
            {"kafka": kafka_configs(32, 4, 32, GROUP)},
            "reader acl-group-describe_configs",
        ),
        "configure group": Case(
            [groups.ConfigureGroup(GROUP, {"session_timeout_ms": 50_000})],
            {"kafka": kafka_configs(44, 1, 32, GROUP, configs=[timeout])},
            "acl-group-alter_configs",
        ),
        "delete group": Case(
            [],
            {
                "http": http("DELETE", f"/v1/consumer-groups/{GROUP}"),
                "legacy": http("DELETE", f"/consumer-groups/{GROUP}"),
                "kafka": kafka(42, 2, {"groups_names": [GROUP]}),
            },
            "owner acl-owner",
            [put_group],
        ),
        "lists": Case(
            [
                groups.ListGroups(0, "", "", 1),
                schedules.ListSchedules([0], "", "", 1),
                job_batches.ListJobBatches([0], "", "", None, 1),
                job_batches.FindJobBatch("doc"),
                monitoring.ListDiagnoses(0, ""),
                CountFailures([0], 0, None, None),
            ],
            {
                name: http("GET", f"/v1/{name}")
                for name in (
                    "consumer-groups",
                    "schedules",
                    "job-batches",
                    "diagnoses",
                    "task-failures",
                )
            },
            " ".join(PRINCIPALS),
        ),
        "metrics": Case(
            [monitoring.ReportMetrics(False)], {"http": http("GET", "/metrics")}, "monitor"
        ),
        "put schedule": Case(
            [schedules.PutSchedule("new", ScheduleConfig(topic=TOPIC, every_s=86_400, value=b"x"))],
            {"http": http("PUT", "/v1/schedules/new", SCHEDULE)},
            "producer acl-topic-write",
            [("admin", "DELETE", "/v1/schedules/new")],
        ),
        "show schedule": Case(
            [schedules.DescribeSchedule("daily")], {"http": http("GET", schedule)}, "creator reader"
        ),
        **{
            f"{verb} schedule": Case(
                [request], {"http": http("POST", f"{schedule}:{verb}")}, "creator"
            )
            for verb, request in {
                "pause": schedules.PauseSchedule("daily"),
                "resume": schedules.ResumeSchedule("daily"),
            }.items()
        },
        "run schedule": Case([], {"http": http("POST", f"{schedule}:run")}, "creator"),
        "delete schedule": Case(
            [schedules.DeleteSchedule("daily")],
            {"http": http("DELETE", schedule)},
            "creator",
            [put_schedule],
        ),
        "submit job batch": Case(
            [job_batches.SubmitJobBatch("new", json.dumps(with_final_job).encode())],
            {"http": http("PUT", "/v1/job-batches/new", with_final_job)},
            "producer acl-topic-write",
            [
                ("admin", "GET", "/v1/job-batches/new?wait_s=30"),
                ("admin", "DELETE", "/v1/job-batches/new"),
            ],
        ),
        "show job batch": Case(
            [job_batches.DescribeJobBatch("doc")], {"http": http("GET", job_batch)}, "creator owner"
        ),
        **{
            f"{verb} job batch": Case(
                [request], {"http": http("POST", f"{job_batch}:{verb}")}, "creator owner"
            )
            for verb, request in {
                "cancel": job_batches.CancelJobBatch("doc"),
                "resume": job_batches.ResumeJobBatch("doc"),
            }.items()
        },
        "delete job batch": Case(
            [job_batches.DeleteJobBatch("doc")],
            {"http": http("DELETE", job_batch)},
            "creator owner",
            [put_job_batch],
        ),
    }, [put_spare, put_queue, put_schedule, put_group, put_job_batch]


CASES, _ = cases("", "")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("operations")
    admin = Admin(folder)
    with ExitStack() as stack:
        stack.enter_context(patch.dict(PROGRAMS, {"operation-route": operation_route.PROGRAM}))
        made = stack.enter_context(closing(Nodes(folder, no_failover=True)))
        for name in ("n1", "n2", "n3"):
            settings = admin.settings(SPRAWL_PUSH_ALLOW="127.0.0.1")
            node = made.make(name, *made.all[:1], **settings)
            node.program = "operation-route"
            node.start()
        nodes, clients = made.all, {}
        until_settled(nodes, {"Authorization": f"Bearer {admin.token}"})
        for name, (granted, *acls) in PRINCIPALS.items():
            clients[name] = Client(stack, nodes, admin.create(nodes[0], name, **granted))
            if acls:
                create_acls(clients["admin"].wires["n1"], name, *acls)

        def send(requests):
            for user, *request in requests:
                response = clients[user].request(nodes[0], *request)
                assert response.is_success, response.text

        call = partial(admin.call, nodes[0])
        topic_id = call("PUT", f"/v1/topics/{TOPIC}")["topic_id"]
        message_id = call("POST", f"/v1/topics/{TOPIC}/messages", a=1)["id"]
        call(
            "PUT",
            f"/v1/subscriptions/{HOOK}",
            topics=[TOPIC],
            push={"url": f"{nodes[0].url}/none"},
            **{"from": "latest"},
        )
        call("POST", f"/v1/subscriptions/{HOOK}:pause")
        by_name, setup = cases(topic_id, message_id)
        send(setup)
        yield SimpleNamespace(nodes=nodes, clients=clients, cases=by_name, send=send)
        for node in nodes:
            assert "Traceback" not in node.log.read_text()


@pytest.mark.long
@pytest.mark.parametrize("name", CASES)
def test_all_front_ends_and_the_router_decide_alike(cluster, name):
    case, disagreements, allowed = cluster.cases[name], {}, set()
    attempts = case.front_ends | {
        f"{type(one).__name__} {at}": partial(Client.operation, operation=one)
        for at, one in enumerate(case.operations)
    }
    for user, client in cluster.clients.items():
        decisions = {}
        for (label, attempt), node in product(attempts.items(), cluster.nodes):
            if is_allowed := attempt(client, node):
                cluster.send(case.undo)
            decisions[label, node.name] = is_allowed != ((name, label, user) in EXCEPTIONS)
        if len(set(decisions.values())) > 1:
            disagreements[user] = sorted({label for (label, _), it in decisions.items() if it})
        elif all(decisions.values()):
            allowed.add(user)
    assert disagreements == {}, "only these front ends allow these users"
    assert allowed >= {"admin", *case.allowed.split()}
    assert name in ("lists", "metrics") or allowed.isdisjoint({"acl-none", "monitor"})


@pytest.mark.long
def test_a_denied_legacy_subscription_creates_no_topic_on_any_leader(cluster):
    body = {"id": QUEUE, "topics": [f"t.missing-{number}" for number in range(16)]}
    assert (
        cluster.clients["other-names"]
        .request(cluster.nodes[0], "POST", "/subscribe", body)
        .status_code
        == 403
    )
    for node in cluster.nodes:
        assert not cluster.clients["admin"].http(node, "GET", "/v1/topics", shows="t.missing")


def test_every_operation_has_a_case_or_needs_an_admin():
    covered = {type(one) for case in CASES.values() for one in case.operations}
    # Only HTTP can send these, and the cases that change messages use their routes.
    covered |= {CancelMessage, PromoteMessage}
    covered |= {SendHeartbeat, ApplySteps}  # Only HTTP can send these, as "consume" does.
    covered.add(schedules.RunSchedule)  # Only HTTP can send it, as "run schedule" does.
    # Only HTTP can send these, as "override a key" and "list key overrides" do.
    covered |= {key_overrides.SetKeyOverride, key_overrides.ListKeyOverrides}
    # Only the SQS port sends these, and `tests/sqs/test_access.py` checks its actions.
    covered |= {kind for kind in OPERATIONS if kind.__module__ == sqs_queues.__name__}
    covered.add(ListLeaderMoves)  # `test_access_routes` checks the right of its endpoint.
    everything = dict.fromkeys(("publish", "read", "manage"), (">",))
    caller = Caller(Principal("app", monitor=True, subscriptions=("*",), **everything), "")
    execution = Execution(SimpleNamespace(delivery=None), caller)
    for kind in OPERATIONS.keys() - covered:
        with pytest.raises(NotAllowed, match="without the admin right"):
            authorize(execution, kind(*(None for _ in kind.__struct_fields__)))


def test_endpoints_agree_with_the_rows_of_their_operations():
    for endpoint in ENDPOINTS:
        if (row := BY_AUDIT_NAME.get(endpoint.name)) is not None:
            assert row.audit == (endpoint.name, endpoint.method, endpoint.path)
            assert (row.permission, row.is_host_only) == (
                endpoint.permission,
                endpoint.guard == "local",
            )
            assert is_audited(endpoint) or row.audit_fields is None


def test_only_message_traffic_and_reads_are_left_out_of_the_audit_log():
    changes = (one for one in ENDPOINTS if one.method not in ("GET", "HEAD"))
    assert {one.name for one in changes if not is_audited(one)} == {
        *("publish", "original_publish", "pull", "ack", "nack", "extend", "term", "heartbeat"),
        *("publish_transaction", "submit_job_batch", "put_reply", "receive_reply"),
        *("post_ai_predictions", "post_ai_anomalies", "create_ticket", "wait_for_jobs"),
        *("report_mirrors", "put_mirror_offsets", "apply_steps", "signal_job"),
    }
