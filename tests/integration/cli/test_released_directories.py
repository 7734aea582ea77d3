"""`dledger up` starts the data directories of released versions, with the user's edits."""

import json
import shutil
import subprocess
import sys

import pytest

from cli.cluster import LocalCluster, probe
from cli.cluster.processes import server_environment
from cli.main import run
from tests.support.ports import free_port_base
from tests.support.released import COMMIT, V0_2, Released
from tests.support.stored import bodies_in

pytestmark = pytest.mark.slow

BODIES = [b"%d" % number for number in range(100)]


@pytest.mark.parametrize("commit", [COMMIT, V0_2])
def test_an_edited_and_moved_directory_starts_with_its_messages(commit, tmp_path):
    released = Released(tmp_path / "released", commit)
    data, disk, port = tmp_path / "data", tmp_path / "disk", free_port_base()
    (tmp_path / "lines").write_bytes(b"\n".join(BODIES))
    shape = ("--groups", 2, "--replicas", 1, "--port-base", port, "--flush", "async")
    released.dledger("up", "--detach", "--data", data, *shape)
    try:
        released.dledger("produce", "t", tmp_path / "lines", "--nameserver", f"127.0.0.1:{port}")
    finally:
        assert run(["down", "--data", str(data)]) == 0

    # The user changes a setting of one replica, gives the other its own disk, and moves the rest.
    first, second = (data / name / "broker.toml" for name in ("broker-a-0", "broker-b-0"))
    first.write_text(first.read_text().replace("[store]", "[store]\nretention_hours = 5.0  # mine"))
    shutil.copytree(second.parent, disk)
    shutil.rmtree(second.parent / "log")
    second.write_text(second.read_text().replace(str(second.parent), str(disk)))
    data = data.rename(tmp_path / "moved")

    up = [sys.executable, "-P", "-m", "cli", "up", "--detach", "--json", "--data", data, *shape]
    try:
        printed = subprocess.check_output([*map(str, up)], env=server_environment(), timeout=200)
        started = json.loads(printed)["started"]
        assert started == ["nameserver-0", "broker-a-0", "broker-b-0"]
        cluster = LocalCluster(data)
        assert sorted(bodies_in(cluster, "t"), key=int) == BODIES
        a, b = (probe.settings(replica.address) for _, replica in cluster.layout.replicas())
    finally:
        assert run(["down", "--data", str(data)]) == 0
    assert (a["store.retention_hours"], b["store.retention_hours"]) == ("5.0", "72.0")
    assert (a["data_directory"], b["data_directory"]) == (str(data / "broker-a-0"), str(disk))
    assert a["store.flush"] == b["store.flush"] == "async"
    assert "# mine" in (data / "broker-a-0" / "broker.toml").read_text()
