"""Damage to an LMDB file is found before it is read, written over or copied."""

from __future__ import annotations

import errno
import os
import shutil
from contextlib import closing
from pathlib import Path
from random import Random

import lmdb
import pytest

from dledger.errors import DiskFailureError
from dledger.model import TopicConfig
from jepsen_tests.bit_flips import flip_bit
from store.state import checked_file
from store.state.checked_file import SUMS_FILE, LiveChecksums, compute_checksums
from store.state.clean_shutdown import CleanMark, write_mark
from store.state.lmdb_env import DATA_FILE, LmdbEnvironment, UnusableStateError
from store.state.page_checksums import DamagedPageError
from store.state.state_store import MARK_FILE, StateStore
from store.state.write_batch import ConsumerOffset
from tests.support.programs import run_alone

NAMES = ("small", "large", "empty")
Rows = dict[str, dict[bytes, bytes]]


def opened(path: Path) -> LmdbEnvironment:
    return LmdbEnvironment(path, database_names=NAMES, map_bytes=1 << 20, map_bytes_max=1 << 30)


def key_of(number: int) -> bytes:
    return b"%06d" % number + b"-" * 150  # long, so that few rows make a high tree


def change(environment: LmdbEnvironment, rows: Rows, random: Random, count: int) -> None:
    """Put some rows and delete a range, in the environment and then in `rows`."""
    name = random.choice(NAMES[:2])
    database, sizes = environment.databases[name], (0, 30) if name == "small" else (9, 900, 9000)
    puts = {
        key_of(random.randrange(3000)): random.randbytes(random.choice(sizes)) for _ in range(count)
    }
    first = random.randrange(3000)
    low, high = key_of(first), key_of(first + random.choice((0, 10, 200)))

    def operations(transaction) -> None:
        cursor = transaction.cursor(database)
        cursor.set_range(low)
        while low <= cursor.key() < high:
            cursor.delete()
        transaction.change_rows(puts, db=database)

    environment.write(operations, bytes_estimate=0)
    rows[name] = {key: row for key, row in rows[name].items() if not low <= key < high} | puts


def check_some(environment: LmdbEnvironment, rows: Rows, random: Random) -> None:
    name, key = random.choice(NAMES), key_of(random.randrange(3000))
    with environment.read() as transaction:
        assert transaction.get(key, db=environment.databases[name]) == rows[name].get(key)
        cursor = transaction.cursor(environment.databases[name])
        cursor.set_range(key)
        assert cursor.key() == min((each for each in rows[name] if each >= key), default=b"")


def content(environment: LmdbEnvironment) -> Rows:
    with environment.read() as transaction:
        return {name: dict(transaction.cursor(environment.databases[name])) for name in NAMES}


@pytest.fixture(scope="module")
def filled(tmp_path_factory) -> tuple[Path, Rows]:
    path, random = tmp_path_factory.mktemp("filled"), Random(0)
    rows: Rows = {name: {} for name in NAMES}
    with closing(opened(path)) as environment:
        for count in (300, 300, 300, 300, 300, 5, 5, 5):
            change(environment, rows, random, count)
        used_bytes = environment.used_bytes()
    os.truncate(path / DATA_FILE, used_bytes)
    return path, rows


@pytest.fixture
def rows(filled, tmp_path: Path) -> Rows:
    """The rows of an environment in `tmp_path`."""
    shutil.copytree(filled[0], tmp_path, dirs_exist_ok=True)
    return dict(filled[1])


def flip_at(path: Path, position: int, bit: int = 0) -> None:
    with path.open("r+b", buffering=0) as file:
        [byte] = os.pread(file.fileno(), 1, position)
        os.pwrite(file.fileno(), bytes([byte ^ 1 << bit]), position)


def flip_in_used_page(path: Path, random: Random) -> None:
    """Flip a bit in a page that is in use, often in its header or its first offsets."""
    page = random.choice([at for at, each in enumerate(compute_checksums(path)) if each])
    flip_at(path, 4096 * page + random.randrange(random.choice((32, 4096))), random.randrange(8))


def test_the_checksums_follow_every_commit(tmp_path: Path) -> None:
    random = Random(1)
    rows: Rows = {name: {} for name in NAMES}
    for _ in range(6):
        with closing(opened(tmp_path)) as environment:
            for _ in range(30):
                change(environment, rows, random, random.choice((0, 0, 1, 3, 200)))
                stored = (tmp_path / SUMS_FILE).read_bytes()[16:]
                computed = compute_checksums(tmp_path / DATA_FILE).tobytes()
                assert stored.rstrip(b"\0") == computed.rstrip(b"\0")
            assert content(environment) == rows


def use_and_scrub(environment: LmdbEnvironment, rows: Rows, random: Random) -> None:
    with closing(environment):
        for _ in range(5):
            check_some(environment, rows, random)
            change(environment, rows, random, 5)
        assert content(environment) == rows
        environment.verify(0, 1 << 30)


@pytest.mark.parametrize("is_running", [True, False])
def test_a_flipped_bit_is_found_and_never_changes_a_row(filled, tmp_path: Path, is_running) -> None:
    for seed in range(100):
        random, rows = Random(seed), dict(filled[1])
        shutil.copytree(filled[0], tmp_path, dirs_exist_ok=True)
        environment = opened(tmp_path) if is_running else None
        flip_in_used_page(tmp_path / DATA_FILE, random)
        with pytest.raises(UnusableStateError):
            use_and_scrub(environment or opened(tmp_path), rows, random)


def test_damage_anywhere_in_the_structure_is_found(rows: Rows, tmp_path: Path) -> None:
    """The meta pages, main database, the free list and the branches are few among the leaves."""
    data = (tmp_path / DATA_FILE).read_bytes()
    used = [at for at, each in enumerate(compute_checksums(tmp_path / DATA_FILE)) if each]
    for page in used:
        is_branch = data[4096 * page + 10] == 1 and data[
            4096 * page : 4096 * page + 8
        ] == page.to_bytes(8, "little")
        if page < 2 or is_branch or b"small" in data[4096 * page : 4096 * (page + 1)]:
            for position in (10, 12, 16, 40, 144):
                flip_at(tmp_path / DATA_FILE, 4096 * page + position, 1)
                with pytest.raises(UnusableStateError), closing(opened(tmp_path)) as environment:
                    content(environment)
                flip_at(tmp_path / DATA_FILE, 4096 * page + position, 1)


def test_damage_is_not_copied(rows: Rows, tmp_path: Path) -> None:
    (tmp_path / "copy").mkdir()
    with closing(opened(tmp_path)) as environment:
        value = max(rows["large"].values(), key=len)
        flip_at(tmp_path / DATA_FILE, (tmp_path / DATA_FILE).read_bytes().index(value[:64]))
        environment.begin_copy()
        with pytest.raises(DamagedPageError):
            environment.copy_to(tmp_path / "copy")
        environment.end_copy()
        with pytest.raises(DamagedPageError):
            environment.sync()


def test_a_page_that_is_damaged_during_a_commit_gets_no_fresh_checksum(tmp_path: Path) -> None:
    with closing(opened(tmp_path)) as environment:
        database = environment.databases["small"]
        environment.write(lambda new: new.put(b"a", b"pay 100", db=database), bytes_estimate=0)

        def operations(transaction) -> None:
            transaction.verify_change(database, b"b", is_deletion=False)
            flip_at(tmp_path / DATA_FILE, (tmp_path / DATA_FILE).read_bytes().index(b"100"), 3)
            transaction.put(b"b", b"", db=database)

        with pytest.raises(DamagedPageError):
            environment.write(operations, bytes_estimate=0)
        with pytest.raises(DamagedPageError):
            content(environment)
    with pytest.raises(DamagedPageError):
        opened(tmp_path)


def test_a_kill_between_a_commit_and_its_checksums_loses_nothing(rows, tmp_path, monkeypatch):
    with closing(opened(tmp_path)) as environment, monkeypatch.context() as patch:
        patch.setattr(LiveChecksums, "committed", lambda _self: None)
        change(environment, rows, Random(1), 50)
    with closing(opened(tmp_path)) as environment:
        assert content(environment) == rows
        assert environment.verify(0, 1 << 30) == 0


def test_checksums_that_do_not_fit_on_the_disk_stay_in_memory(rows, tmp_path, monkeypatch):
    def no_space(*_arguments) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    with closing(opened(tmp_path)) as environment:
        with monkeypatch.context() as patch:
            patch.setattr(checked_file.os, "pwrite", no_space)
            change(environment, rows, Random(1), 50)
        assert not (tmp_path / SUMS_FILE).exists()
        change(environment, rows, Random(2), 50)
        environment.sync()
    assert (tmp_path / SUMS_FILE).exists()
    with closing(opened(tmp_path)) as environment:
        assert content(environment) == rows


def store_with_offset(path: Path) -> StateStore:
    store = StateStore.open(path, boot_id=lambda: "boot")
    with store.write() as batch:
        batch.put_topic(TopicConfig(name="orders"))
        batch.put_consumer_offsets([ConsumerOffset("billing", "orders", 0, 0x1234567)])
        batch.set_applied(5, 1)
    return store


def damage_offset(path: Path) -> None:
    flip_at(path / DATA_FILE, (path / DATA_FILE).read_bytes().index((0x1234567).to_bytes(8)) + 7)


@pytest.mark.parametrize("is_clean", [True, False])
def test_a_state_that_was_damaged_while_stopped_is_discarded(tmp_path: Path, is_clean) -> None:
    store_with_offset(tmp_path).close(clean=is_clean)
    damage_offset(tmp_path)
    with closing(StateStore.open(tmp_path, boot_id=lambda: "boot")) as store:
        assert (store.applied_index, store.was_damaged) == (0, True)


def test_a_damaged_offset_is_not_returned_and_the_next_start_rebuilds(tmp_path: Path) -> None:
    store = store_with_offset(tmp_path)
    damage_offset(tmp_path)
    with pytest.raises(DiskFailureError):
        store.consumer_offset("billing", "orders", 0)
    with pytest.raises(DiskFailureError):
        store.close()
    with closing(StateStore.open(tmp_path, boot_id=lambda: "boot")) as store:
        assert (store.applied_index, store.was_damaged) == (0, True)


@pytest.mark.parametrize("name", [SUMS_FILE, MARK_FILE])
def test_damaged_checksums_or_marks_cost_at_most_a_rebuild(tmp_path: Path, name: str) -> None:
    for seed in range(20):
        store_with_offset(tmp_path).close(clean=False)
        flip_bit(tmp_path / name, Random(seed))
        with closing(StateStore.open(tmp_path, boot_id=lambda: "boot")) as store:
            offset = store.consumer_offset("billing", "orders", 0)
            assert (store.applied_index, offset) in ((0, None), (5, 0x1234567))


def test_a_state_that_an_earlier_release_has_changed_is_kept(tmp_path: Path) -> None:
    store_with_offset(tmp_path).close()
    with lmdb.open(str(tmp_path), max_dbs=64) as earlier:
        for number in range(3):
            with earlier.begin(write=True, db=earlier.open_db(b"locks")) as transaction:
                transaction.put(b"%d" % number, b"held")
    write_mark(tmp_path / MARK_FILE, CleanMark("boot", clean=True))
    with closing(StateStore.open(tmp_path, boot_id=lambda: "boot")) as store:
        assert (store.applied_index, store.rows.get("locks", b"2")) == (5, b"held")


def test_the_store_ignores_the_default_engine_of_lmdb(tmp_path: Path) -> None:
    program = """
from pathlib import Path
from store.state.lmdb_env import SortedFile, write_sorted
from store.state.state_store import StateStore

directory = Path(sys.argv[1])
write_sorted(directory / "sorted", [(b"key", b"value")], 1 << 20)
SortedFile(directory / "sorted").close()
StateStore.open(directory).close()
"""
    run_alone(program, str(tmp_path), first="import os; os.environ['LMDB_DEFAULT_LIB_VERSION']='1'")


def test_an_ended_transaction_that_is_still_referenced_holds_no_reader_slot(tmp_path: Path) -> None:
    environment, ended = opened(tmp_path), []
    for _ in range(300):  # LMDB has 126 slots
        with environment.read() as transaction:
            ended += [transaction, transaction.cursor(environment.databases[NAMES[0]])]
    environment.close()
