"""The node settings for ``spec.cloud`` and ``spec.caSecretName``. Nothing is contacted."""

import pytest

from sprawl.cloud.store.credential_settings import AuthOptions, resolve_role
from sprawl.operator.credentials import CA_BUNDLE
from sprawl.operator.model import ReconcileError
from sprawl.util.tls import client_context
from tests.support.programs.local_pod import render
from tests.support.security.tls import Authority

ARN = "arn:aws:iam::123456789012:role/sprawl"
AWS = {"endpoint": "s3.eu-west-1.amazonaws.com", "bucket": "data", "credentials": "web-identity"}


def variables(spec):
    pod, _ = render(spec)
    return {entry["name"]: entry.get("value") for entry in pod["containers"][0]["env"]}


@pytest.mark.parametrize(
    ("cloud", "sts"),
    [
        ({"roleArn": ARN}, "https://sts.eu-west-1.amazonaws.com"),
        (
            {"roleArn": ARN, "endpoint": "s3.cn-north-1.amazonaws.com.cn"},
            "https://sts.cn-north-1.amazonaws.com.cn",
        ),
        ({"roleArn": ARN, "credentialsEndpoint": "https://sts.test"}, "https://sts.test"),
        ({"endpoint": "https://minio.test:9000"}, "https://minio.test:9000"),
    ],
)
def test_web_identity_has_an_endpoint_and_a_token(cloud, sts):
    found = variables({"cloud": AWS | cloud})
    endpoint = found["SPRAWL_S3_CREDENTIALS_ENDPOINT"]
    role = resolve_role(AuthOptions(found["SPRAWL_S3_CREDENTIALS"], endpoint, environment=found))
    assert (role.endpoint, role.arn) == (sts, cloud.get("roleArn", ""))
    assert role.token_file


@pytest.mark.parametrize(
    "spec",
    [
        {"pod": {"serviceAccountName": "annotated"}},
        {"env": [{"name": "SPRAWL_S3_CREDENTIALS_ENDPOINT", "value": "https://sts.test"}]},
    ],
)
def test_without_a_role_the_variables_are_left_to_eks(spec):
    found = variables({"cloud": AWS} | spec)
    assert found["SPRAWL_S3_CREDENTIALS_ENDPOINT"]
    assert not [name for name in found if name.startswith("AWS_")]


@pytest.mark.parametrize(
    ("cloud", "message"),
    [
        ({}, "requires roleArn"),
        ({"credentials": "instance-role"}, "requires credentialsEndpoint"),
        ({"credentialsEndpoint": "https://sts.test:0"}, "credentialsEndpoint must be"),
        ({"bucket": "a"}, "invalid bucket"),
        ({"endpoint": "https://minio.test/data"}, "without a path"),
        ({"endpoint": "minio.test:9000"}, "has no scheme"),
        ({"region": "EU West"}, "invalid"),
    ],
)
def test_a_spec_that_no_node_would_start_with_is_rejected(cloud, message):
    with pytest.raises(ReconcileError, match=f"spec.cloud: .*{message}"):
        render({"cloud": AWS | cloud})


def test_private_ca_is_trusted_in_addition_to_the_public_ones(tmp_path):
    authority = Authority(tmp_path).pair
    mine = {"ca.crt": authority.certificate_pem + authority.key_pem}
    _, secrets = render({"caSecretName": "mine"}, {"mine": mine})
    bundle = secrets["events-node"][CA_BUNDLE]
    assert bundle.startswith(authority.certificate_pem) and "PRIVATE KEY" not in bundle
    assert len(client_context(ca_pem=bundle).get_ca_certs()) > 50

    _, secrets = render({}, secrets)
    assert secrets["events-node"][CA_BUNDLE] == bundle.removeprefix(authority.certificate_pem)


@pytest.mark.parametrize(
    "data",
    [
        {},
        {"ca.crt": "text"},
        {"ca.crt": "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"},
    ],
)
def test_invalid_private_ca_is_rejected(data):
    with pytest.raises(ReconcileError, match="Secret mine"):
        render({"caSecretName": "mine"}, {"mine": data})
