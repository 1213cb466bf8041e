"""Validation by the CRDs, and the chart's access rights."""

import re

import httpx
import pytest

from tests.kubernetes.resources import CHART, CORE, ROOT, Resource

pytestmark = [pytest.mark.long, pytest.mark.needs("kubernetes"), pytest.mark.timeout(900)]
STATIC = {"endpoint": "127.0.0.1:1", "bucket": "data", "secretName": "keys"}
OFF = {"enabled": False}


def listener(**fields):
    return {"kafka": {"listeners": [{"name": "a", "port": 9094} | fields]}}


@pytest.mark.parametrize(
    ("field", "spec"),
    [
        ("replicas", {"replicas": 0}),
        ("image", {"image": ""}),
        ("finalizeVersion", {"finalizeVersion": "true"}),
        ("storage.size", {"storage": {"size": "10GB"}}),
        ("resources.limits.memory", {"resources": {"limits": {"memory": "lots"}}}),
        ("autoscaling.maxReplicas", {"autoscaling": {"minReplicas": 5, "maxReplicas": 4}}),
        ("cloud.secretName", {"cloud": {"endpoint": "127.0.0.1:1", "bucket": "data"}}),
        ("cloud.roleArn", {"cloud": STATIC | {"roleArn": "arn:aws:iam::1:role/a"}}),
        ("cloud.credentialsEndpoint", {"cloud": STATIC | {"credentialsEndpoint": "http://a.test"}}),
        ("tls.secretName", {"tls": {"enabled": False, "secretName": "mine"}}),
        ("env[0].name", {"env": [{"name": "SPRAWL_NODE_ID", "value": "a"}]}),
        ("env[0].name", {"env": [{"name": "SPRAWL_PROCESSES", "value": "2"}]}),
        ("ports", {"ports": {"http": 8081}}),
        ("env[0].name", {"env": [{"name": "SPRAWL_KAFKA_ANONYMOUS_LISTENERS", "value": "a"}]}),
        ("kafka.listeners", listener(tls=True) | {"tls": OFF}),
        ("kafka.listeners", listener(authentication=True) | {"authentication": OFF}),
        ("kafka.listeners", listener(external={"domain": "a.test"}) | {"authentication": OFF}),
        ("kafka.listeners", listener() | {"ports": {"http": 9094}}),
        ("sqs.port", {"sqs": {"enabled": True, "port": 9094}, "ports": {"http": 9094}}),
        ("kafka.listeners[0].name", listener(name="peers")),
    ],
)
def test_invalid_cluster_names_the_field(create_cluster, field, spec):
    with pytest.raises(httpx.HTTPStatusError, match=re.escape(f"spec.{field}:")):
        create_cluster("invalid", **{"image": "sprawl:absent"} | spec)


def test_web_identity_pod_meets_the_restricted_standard(plane, create_cluster):
    cloud = {"endpoint": "127.0.0.1:1", "bucket": "data", "credentials": "web-identity"}
    plane.request("POST", f"{CORE}/serviceaccounts", {"metadata": {"name": "role"}})
    pod = {"serviceAccountName": "role"}
    create_cluster("role", image="sprawl:absent", cloud=cloud, pod=pod).wait("ImagePullBackOff")
    volumes = plane.request("GET", f"{CORE}/pods/role-0")["spec"]["volumes"]
    assert any("projected" in volume for volume in volumes)


def test_unsafe_changes_are_rejected(plane, create_cluster):
    cluster = create_cluster("fixed", image="sprawl:absent")
    topic = Resource(plane, "SprawlTopic", "orders", cluster="fixed")
    for resource, field, change in (
        (cluster, "tls.enabled", {"tls": {"enabled": False}}),
        (cluster, "storage.storageClassName", {"storage": {"storageClassName": "fast"}}),
        (topic, "name", {"name": "other"}),
    ):
        with pytest.raises(httpx.HTTPStatusError, match=f"spec.{field}:.*immutable"):
            resource.change(**change)
    assert "below 3" in plane.run(
        "kubectl", "scale", "sprawlcluster/fixed", "--replicas=2", status=1
    )


def test_examples_in_the_manual_are_valid(plane):
    examples = re.findall(
        r"```yaml\n(.*?)```", (ROOT / "docs/reference/kubernetes.md").read_text(), re.DOTALL
    )
    output = plane.run("kubectl", "apply", "--dry-run=server", "-f-", stdin="---\n".join(examples))
    assert output.count("created") == 4


def test_operator_rights_are_limited_to_the_watched_namespaces(plane):
    account = "--as=system:serviceaccount:default:sprawl-operator"
    for question, status in (("get secrets", 0), ("list secrets", 1), ("get secrets -n other", 1)):
        plane.run("kubectl", "auth", "can-i", account, *question.split(), status=status)
    for value, count in (("watchNamespaces={a,b}", 2), ("watchAllNamespaces=true", 0)):
        output = plane.run("helm", "template", CHART, "--set", f"image=sprawl,{value}")
        assert output.count("kind: RoleBinding") == output.count("--namespace=") == count
        assert output.count("kind: ClusterRoleBinding") == (1 if count else 2)
