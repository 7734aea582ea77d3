"""The timer tables agree with a simple model, however their changes are batched."""

import hashlib
import random
from pathlib import Path

import pytest

from dledger.message import encode_stored
from store.state import keys, migration
from store.state.lmdb_env import DATA_FILE, LmdbEnvironment
from store.state.page_checksums import PageChecksums
from store.state.state_store import StateStore
from store.state.timer_rows import DamagedTimerError, Location, Timer, reference
from store.state.timer_table import TimerReader, names_of, timer_key
from store.state.write_batch import DATABASE_NAMES

TOPICS = ("a", "ab", "b")


def record(topic: str, unique_key: str) -> bytes:
    return encode_stored(
        topic=b"any",
        queue_id=0,
        flag=0,
        queue_offset=0,
        physical_offset=0,
        sys_flag=0,
        born_timestamp_ms=0,
        born_host=bytes(8),
        store_timestamp_ms=0,
        store_host=bytes(8),
        reconsume_times=0,
        prepared_transaction_offset=0,
        body=b"x",
        properties=f"UNIQ_KEY\x01{unique_key}\x02REAL_TOPIC\x01{topic}\x02".encode(),
    )


def unique_key(key: bytes) -> str:
    return key.hex() * (1 + key[-1] % 3)  # some are long enough to be hashed


def change(store: StateStore, steps: list[tuple[str, bytes, str]]) -> None:
    with store.write() as batch:
        for action, key, topic in steps:
            if action == "add":
                stored = record(topic, unique_key(key))
                batch.timers.add(key, stored, *names_of(stored))
            elif action == "drop":
                batch.timers.drop_topic(topic)
            else:
                timer = batch.timers.get(key)
                assert timer is not None
                batch.timers.remove(key, timer)
        batch.set_applied(store.applied_index + len(steps), 1)


def check(timers: TimerReader, waiting: dict[bytes, str], orphans: dict[bytes, str]) -> None:
    assert timers.count() == len(waiting)
    due = sorted(key for key in waiting if key < timer_key(6, 0))
    for count in (1, 2, 1000):
        found = timers.due(5, count_max=count, bytes_max=1 << 20, skip=due[:1])
        assert [timer.key for timer in found] == due[1 : count + 1]
    with_work = {waiting[key] for key in due} | set(orphans.values())
    assert sorted(timers.due_topics(5)) == sorted(name.encode() for name in with_work)
    for name in TOPICS:
        expected = sorted(key for key, topic in orphans.items() if topic == name)
        assert sorted(timers.orphans(name.encode(), count_max=100)) == expected
    for key in waiting | orphans:
        found = timers.find(unique_key(key).encode())
        assert [timer.key for timer in found] == [key] * (key in waiting)


@pytest.mark.parametrize("seed", range(5))
def test_the_tables_agree_with_a_model(tmp_path: Path, seed: int) -> None:
    choices = random.Random(seed)
    singly, batched = (StateStore.open(tmp_path / name) for name in ("singly", "batched"))
    waiting: dict[bytes, str] = {}
    orphans: dict[bytes, str] = {}
    steps = []
    for offset in range(300):
        action = choices.choices(["add", "remove", "drop"], [4, 5, 1])[0]
        key, topic = timer_key(choices.randrange(10), offset), choices.choice(TOPICS)
        if action == "drop":
            orphans |= {key: name for key, name in waiting.items() if name == topic}
            waiting = {key: name for key, name in waiting.items() if name != topic}
        elif action == "remove" and (waiting or orphans):
            key = choices.choice([*waiting, *orphans])
            del (waiting if key in waiting else orphans)[key]
        else:
            action, waiting[key] = "add", topic
        steps.append((action, key, topic))
        change(singly, steps[-1:])
        check(singly.timers, waiting, orphans)
        if choices.random() < 0.1:
            change(batched, steps)
            steps = []
            assert batched.digest() == singly.digest()
    singly.close()
    batched.close()


def test_the_timers_of_format_1_are_converted(tmp_path: Path) -> None:
    waiting = {timer_key(offset % 10, offset): TOPICS[offset % 3] for offset in range(1, 700)}
    sizes = {"map_bytes": 1 << 24, "map_bytes_max": 1 << 30}
    old = LmdbEnvironment(tmp_path, database_names=("meta", "timers", "timer_keys"), **sizes)

    def fill(transaction) -> None:
        transaction.put(keys.FORMAT_KEY, keys.FORMAT.pack(1), db=old.databases["meta"])
        for key, topic in waiting.items():
            transaction.put(key, record(topic, unique_key(key)), db=old.databases["timers"])
            stem = hashlib.blake2b(unique_key(key).encode(), digest_size=16).digest()
            transaction.put(stem + key, b"", db=old.databases["timer_keys"])

    old.write(fill, bytes_estimate=1 << 20)
    old.close()
    migration.migrate(tmp_path / DATA_FILE)
    new = LmdbEnvironment(tmp_path, database_names=DATABASE_NAMES, **sizes)
    check(TimerReader(new), waiting, {})
    with new.read() as transaction:
        assert transaction.stat(new.databases["timer_keys"])["entries"] == len(waiting)
    new.close()


@pytest.mark.parametrize("seed", range(5))
def test_the_positions_agree_with_a_model(tmp_path: Path, seed: int) -> None:
    choices, store = random.Random(seed), StateStore.open(tmp_path)
    positions: dict[bytes, int | None] = {}  # None for an inline timer
    end = 1

    def message(key: bytes) -> bytes:
        return record("a", unique_key(key))

    def located(stop: int) -> list[tuple[int, bytes]]:
        return sorted((at, key) for key, at in positions.items() if at is not None and at < stop)

    for _ in range(60):
        with store.write() as batch:
            for _ in range(choices.randrange(1, 12)):
                end += choices.randrange(1, 1 << choices.choice((8, 16, 24, 32)))
                action = choices.choice(["add", "add", "move", "remove"]) if positions else "add"
                key = timer_key(5, end) if action == "add" else choices.choice([*positions])
                if action == "add":
                    positions[key] = choices.choice((end, end, None))
                    batch.timers.add(key, message(key), *names_of(message(key)), positions[key])
                    continue
                if action == "remove":
                    batch.timers.remove(key, batch.timers.get(key))
                    del positions[key]
                else:
                    positions[key] = end
                batch.timers.relocate(key, message(key), end)  # no effect on a removed timer
            assert batch.timers.releasable(end) == min([end, *(at for at, _ in located(end))])
            batch.set_applied(store.applied_index + 1, 1)
        timers = store.timers
        assert timers.count() == len(positions)
        assert timers.inline_count() == [*positions.values()].count(None)
        near = choices.choice([at for at, _ in located(end)] or [end])
        for stop in (near, near + 1, near >> 16 << 16, choices.randrange(end), end + 1):
            expected = located(stop)
            found = timers.located(0, stop, count_max=1000)
            assert [(timer.location().position, timer.key) for _, timer in found] == expected
            size_bytes = sum(len(key) + len(message(key)) for _, key in expected)
            assert timers.log_bytes_before(stop) == size_bytes
        assert size_bytes + timers.inline_bytes() <= timers.used_bytes()
        assert bool(timers.inline_bytes()) == bool(timers.inline_count())
    store.close()


def test_every_flipped_bit_of_a_reference_and_its_key_is_noticed() -> None:
    key = timer_key(5, 1000)
    both = key + reference(key, Location(2000, 300), b"topic", b"unique")
    assert Timer(both[:16], both[16:]).names() == (b"topic", b"unique")
    for bit in range(8 * len(both)):
        flipped = (int.from_bytes(both) ^ 1 << bit).to_bytes(len(both))
        with pytest.raises(DamagedTimerError):
            Timer(flipped[:16], flipped[16:]).location()


def add_references(store: StateStore, timer_keys: list[bytes], topic: str) -> None:
    with store.write() as batch:
        for key in timer_keys:
            stored = record(topic, unique_key(key))
            batch.timers.add(key, stored, *names_of(stored), int.from_bytes(key[8:]))
        batch.set_applied(store.applied_index + 1, 1)


def test_timers_that_are_read_together_equal_those_read_singly(tmp_path: Path) -> None:
    every = [timer_key(5, 1000 * number) for number in range(400)]
    store = StateStore.open(tmp_path, map_bytes=1 << 20, boot_id=lambda: "b")
    try:
        add_references(store, every[:150], "a")
        change(store, [("drop", b"", "a"), ("add", every[150], "b")])
        add_references(store, every[151:200], "a")
        add_references(store, every[210:390], "b")
        with store.write() as batch:
            batch.timers.remove(every[300], batch.timers.get(every[300]))
            batch.timers.add(every[205], record("b", "new"), b"b", b"new")
            batch.timers.drop_topic("b")
            for count in (1, 30, 400):
                wanted = random.Random(count).sample(every, count)
                singly = {key: timer for key in wanted if (timer := batch.timers.get(key))}
                assert batch.timers.get_all(wanted) == singly
            batch.set_applied(store.applied_index + 1, 1)
    finally:
        store.close()


def test_a_delivery_verifies_pages_per_leaf_and_not_per_timer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    every = [timer_key(number % 16, 1000 * number) for number in range(1000)]
    store = StateStore.open(tmp_path, map_bytes=1 << 20, boot_id=lambda: "b")
    try:
        add_references(store, every, "a")
        verified, page = [], PageChecksums.page
        monkeypatch.setattr(PageChecksums, "page", lambda *at: verified.append(at) or page(*at))
        assert len(store.timers.due(99, count_max=1000, bytes_max=1 << 30)) == 1000
        with store.write() as batch:
            for key, timer in batch.timers.get_all(every).items():
                batch.timers.remove(key, timer)
            batch.set_applied(store.applied_index + 1, 1)
        assert store.timers.count() == 0
        assert len(verified) < 2000
    finally:
        store.close()
