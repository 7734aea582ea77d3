"""Tests of the local cluster layout: ports, saved files and changes of topology."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from broker.config import load_broker_config
from cli.cluster.layout import (
    GROUPS_MAX,
    ClusterSpec,
    group_name,
    plan,
    with_group,
    with_replica,
    without_replica,
)
from cli.cluster.local_files import (
    add_grpc_ports,
    follow_move,
    layout_path,
    load_layout,
    save_layout,
)
from cli.errors import CommandError, ExitCode, UsageError


def test_ports_are_assigned_consecutively() -> None:
    layout = plan(ClusterSpec(groups=2, replicas=3, nameservers=2, port_base=9000))
    assert layout.nameserver_addresses == "127.0.0.1:9000;127.0.0.1:9001"
    ports = [
        int(address.rpartition(":")[2])
        for _, replica in layout.replicas()
        for address in (replica.address, replica.raft_address)
    ]
    assert ports == list(range(9002, 9014))
    assert [replica.grpc_port for _, replica in layout.replicas()] == list(range(9014, 9020))
    assert layout.grpc_endpoints == "127.0.0.1:9014;127.0.0.1:9015;127.0.0.1:9016"
    assert layout.spec.port_count == 20
    assert [replica.id for _, replica in layout.replicas()] == [
        *("broker-a-0", "broker-a-1", "broker-a-2"),
        *("broker-b-0", "broker-b-1", "broker-b-2"),
    ]


@pytest.mark.parametrize(
    ("values", "text"),
    [
        ({"groups": 0}, "--broker-groups"),
        ({"groups": GROUPS_MAX + 1}, "--broker-groups"),
        ({"replicas": 2}, "--replicas"),
        ({"nameservers": 0}, "--nameservers"),
        ({"port_base": 0}, "--port-base"),
        ({"port_base": 65_530}, "--port-base"),
    ],
)
def test_invalid_cluster_specs_are_rejected(values: dict[str, int], text: str) -> None:
    with pytest.raises(UsageError, match=text) as caught:
        ClusterSpec(**values)  # type: ignore[arg-type]
    assert caught.value.exit_code == ExitCode.USAGE


def test_a_saved_layout_round_trips_and_has_valid_broker_configs(tmp_path: Path) -> None:
    spec = ClusterSpec(port_base=9000, settings={"store": {"segment_bytes": 65536}})
    save_layout(tmp_path / "data", plan(spec))
    layout = load_layout(tmp_path / "data")
    assert layout == plan(spec)
    config = load_broker_config(tmp_path / "data" / "broker-a-2" / "broker.toml")
    assert config.replica_id == "broker-a-2"
    assert config.port == 9005
    assert config.grpc_port == 9009
    assert config.nameservers == ["127.0.0.1:9000"]
    assert [replica.id for replica in config.replicas] == [f"broker-a-{n}" for n in range(3)]
    assert config.data_directory == tmp_path / "data" / "broker-a-2"
    assert config.store.segment_bytes == 65536


def test_adding_a_broker_group_leaves_existing_groups_unchanged(tmp_path: Path) -> None:
    first = plan(ClusterSpec(replicas=3, port_base=9000))
    save_layout(tmp_path, first)
    edited = tmp_path / "broker-a-0" / "broker.toml"
    edited.write_text(edited.read_text() + "\n# edited\n")
    more = with_group(with_group(first, 1), 5)
    assert [(group.name, len(group.replicas)) for group in more.groups] == [
        ("broker-a", 3),
        ("broker-b", 1),
        ("broker-c", 5),
    ]
    assert more.groups[1].replicas[0].address == "127.0.0.1:9010"
    assert more.groups[2].replicas[4].raft_address == "127.0.0.1:9022"
    save_layout(tmp_path, more, new_replicas=[r.id for r in more.groups[-1].replicas])
    assert load_layout(tmp_path) == more
    assert edited.read_text().endswith("# edited\n")
    config = load_broker_config(tmp_path / "broker-c-4" / "broker.toml")
    assert config.broker_name == "broker-c"
    with pytest.raises(UsageError, match="--replicas"):
        with_group(first, 2)
    with pytest.raises(UsageError, match="ports"):
        with_group(plan(ClusterSpec(replicas=1, port_base=65_530)), 3)


def test_a_new_replica_shares_the_address_of_its_group(tmp_path: Path) -> None:
    def shared(replica: str) -> str | None:
        return load_broker_config(tmp_path / replica / "broker.toml").shared_address

    layout = plan(ClusterSpec(port_base=9000))
    save_layout(tmp_path, layout)
    assert {shared(f"broker-a-{n}") for n in range(3)} == {"127.0.0.2:9001"}
    layout = without_replica(layout, "broker-a", "broker-a-0")
    layout, new = with_replica(layout, "broker-a")
    assert new.id == "broker-a-0"
    save_layout(tmp_path, layout, new_replicas=[new.id])
    assert shared(new.id) == "127.0.0.2:9001", "although nobody listens on 9001 any more"
    for number in range(3):  # the operator removes the shared address
        path = tmp_path / f"broker-a-{number}" / "broker.toml"
        lines = path.read_text().splitlines(keepends=True)
        path.write_text("".join(line for line in lines if "shared_address" not in line))
    layout, new = with_replica(layout, "broker-a")
    save_layout(tmp_path, layout, new_replicas=[new.id])
    assert shared(new.id) is None
    (tmp_path / "broker-a-1" / "broker.toml").write_text("[")
    layout, new = with_replica(layout, "broker-a")
    with pytest.raises(CommandError, match=r"broker\.toml"):
        save_layout(tmp_path, layout, new_replicas=[new.id])


@pytest.mark.parametrize("noted", [True, False], ids=["place noted", "as written before"])
def test_a_moved_and_a_copied_directory_use_their_own_data(tmp_path: Path, noted: bool) -> None:
    layout = plan(ClusterSpec(port_base=9000))
    original = tmp_path / "original"
    save_layout(original, layout)
    for _, replica in layout.replicas():
        (original / replica.id / "log").mkdir()
    elsewhere = tmp_path / "disk" / "broker-a-2"  # deliberately outside the cluster directory
    (elsewhere / "log").mkdir(parents=True)
    edited = original / "broker-a-2" / "broker.toml"
    text = edited.read_text().replace(str(original / "broker-a-2"), str(elsewhere))
    edited.write_text(text + "# mine\n")
    if not noted:
        content = json.loads(layout_path(original).read_text())
        del content["directory"]
        layout_path(original).write_text(json.dumps(content))

    def used(directory: Path) -> list[Path]:
        names = [replica.id for _, replica in layout.replicas()]
        configs = [load_broker_config(directory / name / "broker.toml") for name in names]
        return [config.data_directory for config in configs]

    copy = Path(shutil.copytree(original, tmp_path / "copy"))
    follow_move(copy, layout)
    assert used(copy) == [copy / "broker-a-0", copy / "broker-a-1", elsewhere]
    assert (copy / "broker-a-2" / "broker.toml").read_text().endswith("# mine\n")
    moved = original.rename(tmp_path / "moved")
    follow_move(moved, layout)
    assert used(moved) == [moved / "broker-a-0", moved / "broker-a-1", elsewhere]
    before = layout_path(moved).stat().st_ino
    follow_move(moved, layout)
    assert layout_path(moved).stat().st_ino == before, "nothing to do any more"
    assert load_layout(moved) == layout


def test_unreadable_and_unwritable_layouts_are_reported(tmp_path: Path) -> None:
    assert load_layout(tmp_path) is None
    layout_path(tmp_path).write_text("{")
    with pytest.raises(CommandError, match="not a cluster plan"):
        load_layout(tmp_path)
    layout_path(tmp_path).write_text(json.dumps({"version": 99}))
    with pytest.raises(CommandError, match="version 99"):
        load_layout(tmp_path)
    (tmp_path / "file").write_text("")
    with pytest.raises(CommandError, match="cannot write"):
        save_layout(tmp_path / "file", plan(ClusterSpec()))
    with pytest.raises(CommandError, match="cannot read"):
        load_layout(tmp_path / "file")


def test_an_older_plan_gets_ports_for_grpc_and_keeps_the_others(tmp_path: Path) -> None:
    spec = ClusterSpec(replicas=3, port_base=9000)
    save_layout(tmp_path, plan(spec))
    content = json.loads(layout_path(tmp_path).read_bytes())
    for replica in content["groups"][0]["replicas"]:  # the format of versions without gRPC
        del replica["grpc_port"]
        toml = tmp_path / replica["id"] / "broker.toml"
        lines = [line for line in toml.read_text().splitlines() if "grpc_port" not in line]
        toml.write_text("\n".join(lines))
    layout_path(tmp_path).write_text(json.dumps(content))
    edited = tmp_path / "broker-a-1" / "broker.toml"
    edited.write_text("grpc_port = 8081\n" + edited.read_text())
    old = load_layout(tmp_path)
    assert old is not None
    new = add_grpc_ports(tmp_path, old, lambda port: port != 9008)
    assert [replica.grpc_port for _, replica in new.replicas()] == [9007, 8081, 9009]
    assert [replica.address for _, replica in new.replicas()] == [
        replica.address for _, replica in old.replicas()
    ]
    assert load_layout(tmp_path) == new
    for _, replica in new.replicas():
        config = load_broker_config(tmp_path / replica.id / "broker.toml")
        assert config.grpc_port == replica.grpc_port
    assert add_grpc_ports(tmp_path, new, lambda port: False) is new


def test_the_names_of_broker_groups_continue_with_two_letters() -> None:
    names = [group_name(number) for number in range(GROUPS_MAX)]
    assert names[25:28] == ["broker-z", "broker-aa", "broker-ab"] and names[-1] == "broker-zz"
    assert len({*names}) == GROUPS_MAX
