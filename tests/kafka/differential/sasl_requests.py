"""SASL conversations, each on a new connection. They yield the values that must be equal."""

from functools import partial

from tests.support.kafka.scram import ScramClient

USER, PASSWORD = "shop", "secret"
BROKER_SETTINGS = {
    "listener.security.protocol.map": "PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT",
    "inter.broker.listener.name": "PLAINTEXT",
    "sasl.enabled.mechanisms": "SCRAM-SHA-256",
    "sasl.mechanism.inter.broker.protocol": "SCRAM-SHA-256",
    "listener.name.plaintext.scram-sha-256.sasl.jaas.config": (
        "org.apache.kafka.common.security.scram.ScramLoginModule required "
        f'username="{USER}" password="{PASSWORD}";'
    ),
}
_HANDSHAKE = {"mechanism": "SCRAM-SHA-256"}


def _login(wire, version=2, user=USER, password=PASSWORD, **options):
    response = ScramClient(user, password, **options).login(wire, version)
    yield response.error_code, len(response.auth_bytes), getattr(response, "session_lifetime", None)


def _raw_login(wire, password=PASSWORD):
    client = ScramClient(USER, password)
    yield wire.call(17, 0, _HANDSHAKE).error_code
    yield len(wire.exchange_raw(client.final(wire.exchange_raw(client.first))))


def _handshakes(wire, version, mechanisms):
    for mechanism in mechanisms:
        yield wire.call(17, version, {"mechanism": mechanism}).error_code


def _describe_users(wire, names):
    yield from _login(wire)
    users = None if names is None else [{"name": name} for name in names]
    response = wire.call(50, 0, {"users": users})
    yield response.error_code
    yield {one.user: (one.error_code, set(one.credential_infos)) for one in response.results}


CONVERSATIONS = {
    **{f"login-v{version}": partial(_login, version=version) for version in range(3)},
    "wrong-password": partial(_login, password="wrong"),
    "unknown-user": partial(_login, user="nobody"),
    "invalid-escape": partial(_login, user="a=b"),
    "own-authorization-id": partial(_login, header=b"n,a=shop,"),
    "other-authorization-id": partial(_login, header=b"n,a=root,"),
    "channel-binding": partial(_login, header=b"p=tls-unique,,"),
    "extension": partial(_login, extensions=b",tokenauth=false"),
    "repeated-client-nonce": partial(_login, nonce_prefix=b"nonce"),
    "raw-login": _raw_login,
    "raw-wrong-password": partial(_raw_login, password="wrong"),
    "unknown-mechanism-v0": partial(_handshakes, version=0, mechanisms=["GSSAPI"]),
    "unknown-mechanism-v1": partial(_handshakes, version=1, mechanisms=["GSSAPI"]),
    "second-handshake": partial(_handshakes, version=1, mechanisms=["SCRAM-SHA-256"] * 2),
    "describe-null": partial(_describe_users, names=None),
    "describe-empty": partial(_describe_users, names=[]),
    "describe-named": partial(_describe_users, names=[USER, "nobody"]),
    "describe-repeated": partial(_describe_users, names=[USER, USER]),
}
