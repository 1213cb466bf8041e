"""Removing or narrowing a rule ends the transactions and schedules that relied on it, and no others."""

from contextlib import closing

import httpx
import pytest

from sprawl.security.rules import hash_token
from tests.support.api.calls import retry_unavailable
from tests.support.kafka.transactions import Transactor
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import until_settled
from tests.support.polling import until
from tests.support.ports import free_port
from tests.support.security.issuer import Issuer

pytestmark = pytest.mark.long

KEPT = "jwt sub=operator admin\njwt groups=admins admin\njwt groups=kept publish=kept.* manage=kept.ticks\n"
BEFORE = f"""{KEPT}
jwt sub=subject publish=subject.* manage=subject.ticks
jwt groups=group publish=group.* manage=group.ticks
token token publish=token.* sha256={hash_token("token")}
token narrowed publish=narrowed.* sha256={hash_token("narrowed")}
"""
AFTER = f"{KEPT}token narrowed publish=other sha256={hash_token('narrowed')}\n"
REVOKED = ("subject", "group", "token", "narrowed")


class Teams:
    def __init__(self, nodes, issuer, auth_file):
        self.nodes, self.auth_file = nodes, auth_file
        jwts = ("operator", "kept", "subject", "group")
        self.tokens = {name: issuer.sign(sub=name, groups=[name]) for name in jwts}
        self.tokens |= {"token": "token", "narrowed": "narrowed"}

    def headers(self, team):
        return {"Authorization": f"Bearer {self.tokens[team]}"}

    def call(self, method, path, team="operator", **body):
        url, headers = f"{self.nodes[-1].url}/v1/{path}", self.headers(team)
        response = retry_unavailable(
            lambda: httpx.request(method, url, headers=headers, timeout=60, **body)
        )
        return response.raise_for_status().json()

    def begin(self, team, name=None):
        self.call("PUT", f"topics/{team}.t", json={})
        ports = [int(node.settings["SPRAWL_KAFKA_PORT"]) for node in self.nodes]
        producer = Transactor(ports, name=name, timeout_s=900, token=self.tokens[team]).started()
        assert not producer.send(f"{team}.t", "open")
        return producer

    def schedule(self, team):
        return self.call("GET", f"schedules/{team}")

    def revoke(self):
        (staged := self.auth_file.with_suffix(".new")).write_text(AFTER)
        staged.replace(self.auth_file)

    def restart(self):
        for node in self.nodes:
            assert node.stop() == 0
            node.start()


@pytest.fixture
def teams(nodes_count, tmp_path):
    issuer = Issuer()
    (keys := tmp_path / "keys").write_bytes(issuer.jwks())
    (auth := tmp_path / "auth").write_text(BEFORE)
    settings = {
        "SPRAWL_AUTH_FILE": str(auth),
        "SPRAWL_CLUSTER_SECRET": "s" * 32,
        "SPRAWL_JWT_ISSUER": issuer.url,
        "SPRAWL_JWT_AUDIENCE": "sprawl",
        "SPRAWL_JWT_JWKS": str(keys),
    }
    with closing(Nodes(tmp_path, no_failover=nodes_count > 1)) as nodes:
        for number in range(nodes_count):
            nodes.start(
                f"n{number}", *nodes.all[:1], SPRAWL_KAFKA_PORT=str(free_port()), **settings
            )
        teams = Teams(nodes.all, issuer, auth)
        if nodes_count > 1:
            until_settled(nodes.all, teams.headers("operator"))
        yield teams
        assert not any("Traceback" in node.log.read_text() for node in nodes.all)


def test_a_revoked_transaction_does_not_block_readers(teams):
    kept = teams.begin("kept")
    # This id still belongs to the token, but the transaction is the admin's.
    admin = teams.begin("operator", teams.begin("token").name)
    revoked = {team: teams.begin(team) for team in REVOKED}
    teams.revoke()
    for team in REVOKED:
        teams.call("POST", f"topics/{team}.t/messages", content="later")
        assert admin.read(f"{team}.t") == ["later"]
    assert revoked["narrowed"].commit()
    assert not kept.commit() and not admin.commit()
    assert not teams.begin("kept", revoked["token"].name).commit()


def test_a_revocation_applies_to_what_was_stored_before_a_restart(teams):
    for team in ("kept", *REVOKED):
        body = {"topic": f"{team}.ticks", "every_s": 1}
        teams.call("PUT", f"schedules/{team}", team, json=body)
    until(lambda: all(teams.schedule(team)["published"] for team in REVOKED))
    kept, *_ = map(teams.begin, ("kept", *REVOKED))
    admin = teams.begin("operator", teams.begin("token").name)
    teams.restart()
    teams.revoke()
    until(lambda: all("no longer" in (teams.schedule(team)["error"] or "") for team in REVOKED))
    counts = {team: teams.schedule(team)["published"] for team in ("kept", *REVOKED)}
    until(lambda: teams.schedule("kept")["published"] > counts["kept"] + 1)
    assert all(teams.schedule(team)["published"] == counts[team] for team in REVOKED)
    assert all(admin.read(f"{team}.t") == [] for team in REVOKED)
    assert not kept.commit() and not admin.commit()
