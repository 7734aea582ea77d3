"""The catalog's commands and rules, under random changes, fetches and statements."""

import contextlib
import tempfile
from pathlib import Path
from unittest import mock

from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from broker.catalog import rules
from broker.replicated import catalog_commands as commands
from broker.replicated import catalog_table as table
from broker.replicated.fence import SetFenced, SetRetired
from broker.replicated.forced_switch import RewindConsumers
from dledger.catalog import NO_EPOCH, Change, Epoch, MemberState, Outcome, Status, Version
from tests.support.state_machine import Machine

FIRST = Epoch(1, "a")


class Member:
    def __init__(self, path):
        self.machine = Machine(path)
        self.rows = self.machine.store.rows
        self.loading = None

    @property
    def local(self):
        return table.read_local(self.rows)

    def apply(self, step):
        return self.machine.apply(commands.UpdateCatalog(step))[0]

    def own(self, epoch):
        self.apply(commands.Promise(NO_EPOCH, epoch))
        return self.apply(commands.BeginEpoch(epoch, Change({})))

    def write(self, values, expected=None):
        return self.apply(commands.WriteRows(self.local.promise, Change(values, expected or {})))

    def fetch_page(self, source):
        theirs, own = source.local, self.local.copy.version
        self.apply(commands.Promise(theirs.catalog_id, theirs.promise))
        if theirs.copy.version <= own or theirs.promise < self.local.promise:
            return
        page = table.read_page(source.rows, *(self.loading or (own, None)))
        while page.cursor == 0 and table.has_spare_rows(self.rows):
            self.apply(commands.SweepSpare())
        step = commands.StorePage(theirs.catalog_id, theirs.promise, page)
        if not self.apply(step):
            assert page.cursor and page.version < self.local.spare.version
            self.loading = None
            return
        assert not self.apply(step), "a page is stored once"
        self.loading = None if page.is_last else (page.since, page.rows[-1].version.sequence)


@contextlib.contextmanager
def members(count):
    with (
        tempfile.TemporaryDirectory() as directory,
        mock.patch.multiple(commands, TOMBSTONES_MAX=2, SWEEP_KEYS_MAX=5, SIZE_BYTES_MAX=400),
        mock.patch.object(table, "PAGE_BYTES_MAX", 60),
    ):
        found = [Member(Path(directory) / str(number)) for number in range(count)]
        try:
            yield found
        finally:
            for each in found:
                each.machine.store.close()


values = st.dictionaries(
    st.sampled_from("abcdefgh"), st.none() | st.binary(max_size=9), min_size=1, max_size=2
)
actions = st.one_of(
    values, values, st.sampled_from([(1, 0), (1, 0), (2, 0), (2, 1), (1, 2), "new"])
)


@settings(max_examples=60, deadline=None)
@given(st.lists(actions, min_size=20, max_size=60))
def test_every_copy_is_a_whole_version_of_the_owner(steps):
    with members(3) as (owner, *others):
        owner.own(FIRST)
        everyone, model, history = [owner, *others], {}, {Version(): []}
        for step in [{}, *steps, *[(1, 0), (2, 1)] * 12]:
            if step == "new":
                assert owner.own(Epoch(owner.local.promise.time_ms + 1, "a"))
            elif isinstance(step, dict):
                assert owner.write(step) == Outcome.WRITTEN
                model |= step
            else:
                everyone[step[0]].fetch_page(everyone[step[1]])
            history[owner.local.copy.version] = table.read_rows(owner.rows)
            for each in everyone:
                rows, copy = table.read_rows(each.rows), each.local.copy
                assert rows == history[copy.version]
                assert copy.size_bytes == table.size_of(rows)
                assert copy.tombstone_count == sum(row.value is None for row in rows) <= 2
        live = {it.key: it.value for it in table.read_rows(others[1].rows) if it.value is not None}
        assert live == {key: value for key, value in model.items() if value is not None}
        assert others[1].local.copy.version == owner.local.copy.version


def test_a_full_catalog_refuses_additions_but_not_deletions():
    with members(1) as (owner,):
        owner.own(FIRST)
        outcomes = [owner.write({f"k{n}": b"x" * 30}) for n in range(12)]
        assert set(outcomes[:8]) == {Outcome.WRITTEN} and outcomes[-1] == Outcome.TOO_LARGE
        assert owner.write({"k0": None, "k1": b""}) == Outcome.WRITTEN
        assert owner.write({"k": b"x" * 60}) == Outcome.TOO_LARGE
        assert owner.write({}, {"k" * 501: Version()}) == Outcome.TOO_LARGE


@settings(deadline=None)
@given(
    st.sampled_from(
        [
            SetFenced(True, 1),
            SetRetired(True),
            RewindConsumers(1),
            commands.UpdateCatalog(commands.Promise(NO_EPOCH, Epoch(2, "b"))),
        ]
    )
)
def test_an_epoch_that_has_ended_is_never_continued(end):
    with members(1) as (owner,):
        owner.own(FIRST)
        owner.machine.apply(end, SetFenced(False), SetRetired(False))
        assert not owner.own(FIRST)
        assert owner.apply(commands.WriteRows(FIRST, Change({"k": b""}))) == Outcome.NOT_OWNER


def test_a_page_of_a_lower_promise_or_another_catalog_is_ignored():
    with members(2) as (owner, member):
        owner.own(FIRST)
        page, later = table.read_page(owner.rows, Version(), None), Epoch(2, "b")
        member.apply(commands.Promise(FIRST, later))
        assert not member.apply(commands.StorePage(FIRST, FIRST, page))
        assert not member.apply(commands.StorePage(later, later, page))
        assert not member.apply(commands.Promise(later, Epoch(3, "c")))
        assert member.apply(commands.StorePage(FIRST, later, page))


names = st.sampled_from("abcd")
states = st.sampled_from(MemberState)
epochs = st.builds(Epoch, st.integers(1, 3), names, st.integers(0, 1))
statuses = st.builds(
    Status, name=names, state=states, promise=st.just(NO_EPOCH) | epochs, is_owner=st.just(False)
)
tables = st.dictionaries(names, states)


@st.composite
def directories(draw):
    listed, marks = draw(st.sets(names)), draw(tables)
    marks = {name: state for name, state in marks.items() if state is not MemberState.ACTIVE}
    return rules.Directory(registered=listed & draw(st.sets(names)), listed=listed, marks=marks)


@given(statuses, directories(), tables, st.lists(statuses))
def test_a_take_over_needs_a_stated_fact(own, directory, rows, others):
    heard = {each.name: each for each in others if each.name != own.name}
    due, named = rules.successors(own, directory, rows, heard), own.promise.owner
    stated = [directory.marks.get(named), rows.get(named), heard.get(named, own).state]
    if own.promise == NO_EPOCH:
        assert len(due) <= 1
    elif named != own.name and set(stated) <= {None, MemberState.ACTIVE}:
        assert not due
    assert own.state is MemberState.ACTIVE or own.name not in due
    assert not rules.departed(directory, rows).keys() & set(due)


@given(directories(), tables)
def test_only_a_member_that_is_stated_to_be_gone_is_skipped(directory, rows):
    present = rules.present(directory, rows)
    assert directory.registered <= present
    assert directory.listed - directory.marks.keys() <= present
    active = {name for name, state in rows.items() if state is MemberState.ACTIVE}
    assert active - directory.marks.keys() <= present


@given(statuses, st.integers(0, 1), st.integers(0, 5))
def test_a_new_epoch_exceeds_the_promise_with_any_clock(own, generation, wall_ms):
    assert rules.next_epoch(own, generation, wall_ms) > own.promise


@given(st.lists(st.sampled_from([FIRST, Epoch(2, "b"), Epoch(3, "c")]), min_size=1, max_size=6))
def test_adding_each_member_leaves_one_catalog(ids):
    found = [Status(name=str(at), catalog_id=it, promise=it) for at, it in enumerate(ids)]
    for at in list(range(len(found))) * 2:
        if other := rules.catalog_to_join(found[at], found[:at] + found[at + 1 :]):
            found[at] = replace(other, name=found[at].name)
    (last,) = {each.catalog_id for each in found}
    assert all(last == it for it in ids if ids.count(it) > len(ids) / 2)
