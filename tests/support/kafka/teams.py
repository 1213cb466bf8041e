"""A deployment with authentication, and users that each manage the topics under their name."""

from contextlib import contextmanager

from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.support.kafka.deployment import deploy, unique, wait_for_balance
from tests.support.kafka.nodes import connect


def sasl_config(token):
    return {
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "PLAIN",
        "sasl.username": "token",
        "sasl.password": token,
    }


@contextmanager
def deploy_secured(directory, count):
    """Yield a deployment whose clients use the admin's ``token``."""
    token = create_token(auth_file := directory / "auth.conf", Principal("ops", admin=True))
    (secret := directory / "secret").touch(0o600)
    secret.write_text("s" * 32)
    settings = {"authFile": auth_file, "clusterSecretFile": secret, "defaultRetentionAge": "7d"}
    with deploy(directory, count, **settings) as sprawl:
        sprawl.token = token
        sprawl.http.headers["Authorization"] = f"Bearer {token}"
        sprawl.config |= sasl_config(token)
        if count > 1:
            wait_for_balance(sprawl)
        yield sprawl


@contextmanager
def logged_in(node, token):
    with connect(node) as wire:
        assert not wire.login(token).error_code
        yield wire


class Team:
    def __init__(self, sprawl, **quotas):
        self.sprawl, self.name = sprawl, unique("team")
        rights = {right: [f"{self.name}.>"] for right in ("publish", "read", "manage")}
        body = {"name": self.name, "subscriptions": [f"{self.name}*"], "quotas": quotas, **rights}
        self.token = sprawl.call("POST", "/v1/users", json=body).raise_for_status().json()["token"]
        self.headers = {"Authorization": f"Bearer {self.token}"}

    def call(self, method, path, node=None, **more):
        """Send a request. ``@`` in the path stands for the team's name."""
        path = path.replace("@", self.name)
        return self.sprawl.call(method, path, node, headers=self.headers, **more)

    def status(self, *arguments, **more):
        return self.call(*arguments, **more).status_code

    def set_quotas(self, **quotas):
        path = f"/v1/users/{self.name}"
        self.sprawl.call("PATCH", path, json={"quotas": quotas}).raise_for_status()

    def whoami(self, node=None):
        return self.call("GET", "/v1/whoami", node).json()

    def leader(self, topic):
        node_id = self.call("GET", f"/v1/topics/{topic}").json()["partitions"][0]["leader"]
        return next(node for node in self.sprawl.nodes if node.settings["nodeId"] == node_id)
