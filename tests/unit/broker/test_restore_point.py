"""The entry at which a restore to a time ends, with right and wrong clocks."""

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest

from broker.backup.files import moment_text
from broker.backup.manifest import CommitRange, Cut, Manifest
from broker.backup.restore_point import WrongClockError, first_dropped
from broker.replicated.commands import encode_delete_topic, encode_entry
from broker.replicated.group_clock import TimeSeen
from store.log.commit_log import CommitLog
from tests.unit.broker.test_backup_files import LOG_CONFIG, MEMBERS

DELETION = None  # an undated entry
Copies = dict[int, tuple[int, int]]  # commit ranges by time in seconds
MakeLog = Callable[[Sequence[int | None]], CommitLog]


@pytest.fixture
def log_of(tmp_path: Path) -> Iterator[MakeLog]:
    """Yield a function that returns a log whose entries have the given times, in seconds."""
    log = CommitLog.open(tmp_path / "log", LOG_CONFIG)

    def fill(times: Sequence[int | None]) -> CommitLog:
        for at_s in times:
            dated = at_s and encode_entry(TimeSeen(0, 0, 0, at_s * 1000))
            log.append(log.last_index + 1, 1, dated or encode_delete_topic("t"))
        return log

    yield fill
    log.close()


def manifest_of(copies: Copies, cut: Cut | None = None) -> Manifest:
    return Manifest(
        cluster_name="c",
        broker_name="g",
        replica_id="g-0",
        taken_ms=1000 * max(copies, default=9000),
        configuration=MEMBERS,
        first_index=1,
        last_index=0,
        last_term=1,
        log_end=0,
        segments={},
        cut=cut,
        copies={1000 * at_s: CommitRange(*each) for at_s, each in copies.items()},
    )


def last_kept(log: CommitLog, copies: Copies, until_s: int, **options: bool) -> int:
    return first_dropped(manifest_of(copies), log, until_s * 1000, **options) - 1


@pytest.mark.parametrize("copies", [{1000: (2, 2), 2000: (6, 6)}, {}], ids=["new", "released"])
def test_right_clocks_end_the_log_at_the_last_dated_entry(log_of: MakeLog, copies: Copies) -> None:
    log = log_of([800, 900, 1100, DELETION, 1300, 1900, 2100])
    found = [last_kept(log, copies, at_s) for at_s in (850, 1000, 1200, 1300, 2000, 2050, 9999)]
    assert found == [1, 2, 3, 5, 6, 6, 7]


@pytest.mark.parametrize("error_s", [-700, 700])
def test_a_backups_time_ends_at_its_commit_index(log_of: MakeLog, error_s: int) -> None:
    log = log_of([800 + error_s, 900 + error_s, DELETION, 1100 + error_s])
    assert last_kept(log, {1000: (2, 2), 2000: (4, 4)}, 1000) == 2


def test_the_log_decides_between_the_two_commit_indexes_of_a_backup(log_of: MakeLog) -> None:
    log = log_of([900, 1000, DELETION, 1005, 1100])
    assert last_kept(log, {1000: (1, 4)}, 1000) == 2
    assert last_kept(log, {1000: (1, 4)}, 1050) == 4


@pytest.mark.parametrize(
    "times",
    [
        pytest.param([300, 500, DELETION, 1100, 1300], id="always behind"),
        pytest.param([1500, 1700, DELETION, 2300, 2500], id="always ahead"),
        pytest.param([900, 1400, DELETION, 1100, 1900], id="set back before the time"),
        pytest.param([900, 1600, DELETION, 1400, 1900], id="set back across the time"),
        pytest.param([900, 1900, DELETION, 1600, 1900], id="set back after the time"),
    ],
)
def test_a_time_between_backups_is_refused_if_a_clock_was_wrong(
    log_of: MakeLog, times: list[int | None]
) -> None:
    log, copies = log_of(times), {1000: (1, 1), 2000: (5, 5)}
    with pytest.raises(WrongClockError) as refusal:
        last_kept(log, copies, 1500)
    assert f"{moment_text(1_000_000)} or {moment_text(2_000_000)}" in str(refusal.value)
    assert [last_kept(log, copies, at_s) for at_s in copies] == [1, 5]
    assert 1 <= last_kept(log, copies, 1500, ignores_clock_errors=True) <= 5


@pytest.mark.parametrize(
    "copies",
    [
        pytest.param({1000: (1, 1), 1200: (2004, 2004)}, id="behind"),
        pytest.param({1600: (1, 1)}, id="ahead"),
        pytest.param({1501: (1, 1), 1499: (2, 2)}, id="out of order"),
    ],
)
def test_a_wrong_clock_of_the_backups_is_refused(log_of: MakeLog, copies: Copies) -> None:
    log = log_of([900, 1400, DELETION, 1900, *[DELETION] * 2000])
    with pytest.raises(WrongClockError):
        last_kept(log, copies, 1500)


def test_an_error_affects_only_the_times_between_its_two_backups(log_of: MakeLog) -> None:
    log = log_of([8000, 900, 1100, 1900, 2100, 100])
    assert last_kept(log, {1000: (2, 2), 2000: (4, 4), 3000: (6, 6)}, 1500) == 3


def test_a_small_error_omits_no_earlier_entry(log_of: MakeLog) -> None:
    assert last_kept(log_of([900, 1001, 1001, 1001, 1000, 1100]), {}, 1000) == 5


def test_a_released_backup_is_refused_if_its_log_goes_back(log_of: MakeLog) -> None:
    log = log_of([900, 1400, DELETION, 1100])
    with pytest.raises(WrongClockError, match=r"by at least 300\.0 s.*omit --until"):
        last_kept(log, {}, 1500)
    assert last_kept(log, {}, 9000, ignores_clock_errors=True) == 4


def test_an_earlier_copys_time_does_not_end_at_a_cut_with_an_earlier_time() -> None:
    manifest = manifest_of({1000: (2, 2)}, Cut(500_000, 9, ["g"]))
    assert manifest.ends_at_cut(500_000) and not manifest.ends_at_cut(1_000_000)


@pytest.mark.parametrize(
    ("times", "copies"),
    [
        pytest.param([900, 1470, DELETION], {500: (3, 3)}, id="the backup's clock is behind"),
        pytest.param([900, 1300, 1000, DELETION, 1250], {950: (1, 1)}, id="set back"),
        pytest.param([1300, 900, DELETION, 950], {1000: (4, 4)}, id="set back before the backup"),
        pytest.param([900, DELETION], {1300: (0, 0), 1000: (2, 2)}, id="backups in reverse"),
    ],
)
@pytest.mark.parametrize("until_s", [1500, 9000])
def test_a_time_after_all_others_may_precede_a_deletion(
    log_of: MakeLog, times: list[int | None], copies: Copies, until_s: int
) -> None:
    """An outage hides a part of a step back, so no time is certain to follow the log's end."""
    with pytest.raises(WrongClockError):
        last_kept(log_of(times), copies, until_s)


def test_a_time_that_a_corrected_clock_has_skipped_is_refused(log_of: MakeLog) -> None:
    log, copies = log_of([1300, 900, DELETION, 950, 1900, 2100]), {1000: (4, 4), 2000: (5, 5)}
    with pytest.raises(WrongClockError):
        last_kept(log, copies, 1500)
    assert last_kept(log, copies, 1950) == 5


@pytest.mark.parametrize("later", [{}, {2000: (7, 7)}], ids=["last backup", "between backups"])
def test_a_time_that_the_clock_had_passed_before_a_backup_is_refused(
    log_of: MakeLog, later: Copies
) -> None:
    log = log_of([900, 1490, 1510, DELETION, 1100, 1400, 1900][: 7 if later else 6])
    with pytest.raises(WrongClockError, match=moment_text(1_000_000).replace("+", ".")):
        last_kept(log, {1000: (1, 1), 1200: (5, 5)} | later, 1500)
