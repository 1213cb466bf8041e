"""Users across a crash, both kinds of restore, and a rolling upgrade."""

import pytest

from tests.compat.builds import release, with_release
from tests.support.api.backups import create_backup, sprawlctl
from tests.support.cloud.queries import settings_of
from tests.support.nodes.process import StartFailed
from tests.support.nodes.sprawlctl import ctl_tier
from tests.support.polling import until
from tests.support.programs.child_process import ROOT
from tests.support.security.users import Admin, login_status

__all__ = ["release"]  # fixture
pytestmark = pytest.mark.long


@pytest.mark.parametrize("source", ["backup", "bucket"])
def test_users_survive_a_crash_and_a_restore(nodes, tmp_path, source):
    admin = Admin(tmp_path)
    cloud = settings_of(tmp_path / "objects") if source == "bucket" else {}
    node = nodes.start("one", **admin.settings(**cloud))
    tokens = [admin.create(node, name) for name in ("kept", "revoked")]
    node.kill()
    node.start()
    admin.call(node, "DELETE", "/v1/users/revoked")
    tokens.append(admin.create(node, "recent"))

    restored = nodes.make("restored", **admin.settings(**cloud))
    target = ("--path", str(restored.directory), "--bindPort", str(restored.bind_port))
    if source == "backup":
        create_backup(node, tmp_path / "backup", "--token", admin.token)
        done = sprawlctl("backup", "restore", tmp_path / "backup", *target)
    else:
        assert node.stop() == 0
        done = ctl_tier(cloud, "restore", *target)
    assert "restored users: kept, recent\n" in done.stderr
    auth_file = restored.settings.pop("SPRAWL_AUTH_FILE")
    with pytest.raises(StartFailed, match="restored from a cluster with users"):
        restored.start()
    restored.settings["SPRAWL_AUTH_FILE"] = auth_file
    restored.start()
    assert [login_status(restored, token) for token in tokens] == [200, 401, 200]


@pytest.mark.timeout(1_800)
@pytest.mark.needs("older-revision")
@with_release("0.4.0")
def test_users_can_be_created_once_every_node_is_upgraded(release, nodes, tmp_path):
    def create():
        return admin.request(new, "POST", "/v1/users", {"name": "shop"}).json()

    admin = Admin(tmp_path)
    old = nodes.make("old", **admin.settings())
    old.root = release
    old.start()
    new = nodes.start("new", old, **admin.settings())
    assert "0.5.0 or later on every node" in create()["detail"]
    assert login_status(new, "unknown") == 401
    assert [one["name"] for one in admin.call(new, "GET", "/v1/users")["users"]] == ["ops"]
    old.stop()
    old.root = ROOT
    old.start()
    token = until(lambda: create().get("token"))
    until(lambda: login_status(old, token) == login_status(new, token) == 200)
