"""A shared node, and a shared cluster of four, whose users get their rights from ACLs."""

from contextlib import closing, contextmanager

import pytest

from tests.support.api.calls import retry_unavailable
from tests.support.kafka.acls import create_acls
from tests.support.kafka.deployment import unique
from tests.support.kafka.nodes import connect
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import until_settled
from tests.support.security.users import Admin, send


class Secured:
    def __init__(self, nodes, admin):
        self.nodes, self.admin = nodes, admin

    @contextmanager
    def kafka(self, token=None, node=None):
        with connect(node or self.nodes[-1]) as wire:
            assert not wire.login(token or self.admin.token).error_code
            yield wire

    def call(self, method, path, **body):
        return self.admin.call(self.nodes[0], method, path, **body)

    def user(self, *acls, **rights):
        user = User(self, rights)
        user.grant(*acls)
        return user


class User:
    """A user whose unique name replaces ``@`` in its ACLs and paths."""

    def __init__(self, secured, rights):
        self.secured, self.name = secured, unique("u")
        self.token = secured.admin.create(secured.nodes[0], self.name, **rights)
        self.headers = {"Authorization": f"Bearer {self.token}"}

    def grant(self, *acls):
        with self.secured.kafka() as wire:
            create_acls(wire, self.name, *(one.replace("@", self.name) for one in acls))

    def request(self, method, path, node=None, **body):
        node, path = node or self.secured.nodes[-1], path.replace("@", self.name)
        return retry_unavailable(lambda: send(node, self.token, method, path, body or None))

    def status(self, method, path, **body):
        """Return the status that every node responds with."""
        (status,) = self.statuses(method, path, **body)
        return status

    def statuses(self, method, path, **body):
        """Return the statuses of all nodes, which differ while a change spreads."""
        return {self.request(method, path, one, **body).status_code for one in self.secured.nodes}


@pytest.fixture(
    scope="package",
    params=[1, pytest.param(4, marks=pytest.mark.long)],
    ids=["one-node", "four-nodes"],
)
def secured(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("acls")
    admin = Admin(folder)
    with closing(Nodes(folder, no_failover=True)) as nodes:
        for number in range(request.param):
            nodes.start(f"n{number}", *nodes.all[:1], **admin.settings())
        if request.param > 1:
            until_settled(nodes.all, {"Authorization": f"Bearer {admin.token}"})
        yield Secured(nodes.all, admin)
        for node in nodes.all:
            assert "Traceback" not in node.log.read_text()
