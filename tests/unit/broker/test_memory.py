"""Tests of the memory bounds, with the files that Linux shows to a service or a container."""

import pytest

from broker.monitoring.memory import usable_memory

HOST = (1_024_000, 512_000)
NO_LIMIT = 9223372036854771712
MOUNTS = {1: "cgroup cgroup rw,memory", 2: "cgroup2 cgroup2 rw,nsdelegate"}


def cgroup_files(version, limit, used, cache):
    half = cache // 2
    if version == 1:
        stat = f"hierarchical_memory_limit {limit or NO_LIMIT}\nactive_file 0\ninactive_file 0\n"
        stat += f"total_active_file {half}\ntotal_inactive_file {half}"
        return {"memory.stat": stat, "memory.usage_in_bytes": used}
    stat = f"shmem 7\nfile {cache + 7}\nactive_file {half}\ninactive_file {half}"
    return {"memory.stat": stat, "memory.current": used, "memory.max": limit or "max"}


@pytest.mark.parametrize("version", MOUNTS)
@pytest.mark.parametrize(
    ("own", "root", "cgroups", "expected"),
    [
        pytest.param("/", "/", {".": (1000, 400, 0)}, (1000, 600), id="container"),
        pytest.param("/", "/", {".": (1000, 1000, 700)}, (1000, 700), id="full of cache"),
        pytest.param("/", "/", {".": (1000, 1100, 0)}, (1000, 0), id="above the limit"),
        pytest.param("/", "/", {".": (None, 400, 0)}, HOST, id="no limit"),
        pytest.param("/", "/", {".": (900_000, 0, 0)}, (900_000, HOST[1]), id="short host"),
        pytest.param(r"/a\x2d:b", r"/a\134x2d:b", {".": (1000, 1, 0)}, (1000, 999), id="subtree"),
        pytest.param("/a", "/b", {".": (1000, 400, 0)}, HOST, id="another cgroup's mount"),
        pytest.param("/a", "/", {}, HOST, id="no controller"),
        pytest.param(
            "/a/b", "/", {"a": (5000, 4990, 0), "a/b": (1000, 400, 0)}, (1000, 10), id="full parent"
        ),
    ],
)
def test_the_tightest_bound_counts(tmp_path, version, own, root, cgroups, expected):
    files = {
        "meminfo": "MemTotal:  1000 kB\nMemAvailable:  500 kB\nHugePages_Total:  0",
        "self/cgroup": f"4:memory:{own}\n0::/" if version == 1 else f"0::{own}",
        "self/mountinfo": f"40 36 0:36 {root} {tmp_path}/cgroup ro shared:9 - {MOUNTS[version]}",
    }
    for path, numbers in cgroups.items():
        files |= {f"cgroup/{path}/{n}": text for n, text in cgroup_files(version, *numbers).items()}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert usable_memory(tmp_path) == expected


def test_nothing_is_known_without_proc(tmp_path):
    assert usable_memory(tmp_path) == (0, 0)
