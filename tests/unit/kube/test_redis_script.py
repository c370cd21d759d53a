"""The files that the chart's redis.sh writes before it starts a server. tests/cluster runs it with real servers."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from meshq.kube.install import CHART_DIR

pytestmark = pytest.mark.needs_linux

MEMBERS = "redis-0 redis-1 redis-2"


def start(volume: Path, command: str, password: str = "new") -> subprocess.CompletedProcess[str]:
    """Run the script as `redis-1`, up to the start of the server."""
    script = (CHART_DIR / "files" / "redis.sh").read_text()
    script = re.sub(r"/data\b", str(volume), script)
    script = script.replace("/etc/redis", str(CHART_DIR / "files"))
    script = script.replace("exec redis-server", "exec true")
    environment = {"PATH": os.defpath, "REDISCLI_AUTH": password, "MEMBERS": MEMBERS, "SELF": "redis-1"}
    arguments = ["sh", "-c", script, "redis.sh", command]
    return subprocess.run(arguments, env=environment, capture_output=True, text=True, check=False, timeout=60)


def test_start_replaces_only_the_admin_password_and_keeps_the_users_when_the_disk_is_full(tmp_path: Path) -> None:
    users = tmp_path / "users.acl"
    users.write_text("user default on >old ~* &* +@all\nuser orders on\n")
    expected = "user orders on\nuser default on >new ~* &* +@all\n"

    assert start(tmp_path, "run-standalone").returncode == 0
    assert users.read_text() == expected

    (tmp_path / "users.new").symlink_to("/dev/full")
    assert start(tmp_path, "run-standalone", password="newer").returncode != 0
    assert users.read_text() == expected


@pytest.mark.parametrize("command", ["run-standalone", "run-member", "run-sentinel"])
@pytest.mark.parametrize("password", ["", "hunter2 nopass", "hunter2\n"])
def test_password_that_would_change_the_configuration_is_rejected(tmp_path: Path, command: str, password: str) -> None:
    result = start(tmp_path, command, password)
    assert result.returncode == 1
    assert "use only letters and digits" in result.stderr
    assert "hunter2" not in result.stderr


def test_single_server_rejects_the_volume_of_a_replicated_one(tmp_path: Path) -> None:
    assert start(tmp_path, "run-sentinel").returncode == 0
    result = start(tmp_path, "run-standalone")
    assert result.returncode == 1
    assert "set redis.replicas=3" in result.stderr


def test_restarted_sentinel_keeps_the_last_primary_but_not_the_old_password(tmp_path: Path) -> None:
    state = ["sentinel monitor meshq redis-2 6379 2", "sentinel config-epoch meshq 10", "sentinel current-epoch 11"]
    config = tmp_path / "sentinel.conf"
    config.write_text("\n".join([*state, "sentinel auth-pass meshq hunter2"]))
    (tmp_path / "appendonlydir").mkdir()

    assert start(tmp_path, "run-sentinel").returncode == 0

    assert set(state) <= set(config.read_text().splitlines())
    assert re.findall(r"known-replica meshq (\S+)", config.read_text()) == ["redis-0", "redis-1"]
    assert "hunter2" not in config.read_text()
