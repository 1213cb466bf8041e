"""Users across a crash and both kinds of restore."""

import pytest

from tests.support.api.backups import create_backup, sprawlctl
from tests.support.cloud.queries import settings_of
from tests.support.nodes.process import StartFailed
from tests.support.nodes.sprawlctl import ctl_tier
from tests.support.security.users import Admin, login_status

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
        done = sprawlctl("backup", "restore", tmp_path / "backup", "--take-over", *target)
    else:
        assert node.stop() == 0
        done = ctl_tier(cloud, "restore", "--take-over", *target)
    assert "restored users: kept, recent\n" in done.stderr
    auth_file = restored.settings.pop("SPRAWL_AUTH_FILE")
    with pytest.raises(StartFailed, match=r"with users.*original cluster's auth file"):
        restored.start()
    restored.settings["SPRAWL_AUTH_FILE"] = auth_file
    restored.start()
    assert [login_status(restored, token) for token in tokens] == [200, 401, 200]
