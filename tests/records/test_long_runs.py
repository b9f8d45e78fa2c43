"""What is kept of a tape does not grow with the run, and gives the totals of the whole tape."""

import json
import shutil
import time
from statistics import fmean

import pytest
from bench_fleet import measure
from fleet_rows import FleetRows
from virtual_fleet import Fleet, Setting

from dd_lightning.cli import main
from dd_lightning.experiment.running.finish import finish_run
from dd_lightning.lab.report.page import report_run
from dd_lightning.protocol.recovery.rollback import rolled_back
from dd_lightning.protocol.run_state import RunState
from dd_lightning.protocol.syncer_core import SyncerCore
from dd_lightning.records import follower, read_tape, summarize
from dd_lightning.records.bounded import Downsampled
from dd_lightning.records.loggers import LOGGER_KINDS, follow_tape
from dd_lightning.records.points import Points
from dd_lightning.records.running_summary import STATE, read_record, read_results
from dd_lightning.records.summary import total_of
from dd_lightning.records.tape import TAPE
from dd_lightning.records.tape_parts import parts_folder, uncompressed
from tests.fleet_tapes import fleet_tape
from tests.records.test_running_summary import append
from tests.tapes import Tape, assert_valid
from tests.unit.test_report_run_log import Kept, evaluation

pytestmark = pytest.mark.unit
WAIT_S = 60.0


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(follower, "LEAST_SAVED_BYTES", 0)
    limits = "series.MOST_ROWS series.MOST_OWN_ROWS lanes.MOST_OWN_ROWS traffic.MOST_ROWS "
    limits += "merge_curves.MOST_ROWS merge_curves.MOST_MARKED run_steps.MOST_MARKS "
    limits += "record.RECENT_CHECKPOINTS"
    for name in limits.split():
        monkeypatch.setattr(f"dd_lightning.records.{name}", 8)


@pytest.fixture
def fleet(tmp_path):
    fleet = FleetRows(sites=3, fragments=2, replace_every=2, remembered=2)
    append(tmp_path, [*fleet.start(), *fleet.rounds(64)])
    return fleet


@pytest.fixture
def parsed(monkeypatch):
    """The lines that followers read."""
    lines, parse = [], follower.parse_event
    monkeypatch.setattr(follower, "parse_event", lambda *one: lines.append(one[0]) or parse(*one))
    return lines


@pytest.fixture
def writer(monkeypatch):
    kept = Kept()
    kept.gate.set()
    monkeypatch.setitem(LOGGER_KINDS, "kept", kept.open)
    return kept


def logger(folder, from_start=True):
    return follow_tape({"kept": {}}, "run", folder, {}, 0.0, from_start)[0]


def all_points(folder):
    points = Points()
    return [point for event in read_tape(folder / TAPE) for point in points.of(event)]


def test_downsampling_keeps_means_sums_and_peaks():
    curves = {rule: Downsampled(4, rule) for rule in ("last", "mean", "sum", "longest")}
    for number in range(19):
        for curve in curves.values():
            curve.add((number, number + 1, 1, 100 * (number == 2)))
    firsts = {rule: [row[0] for row in curve] for rule, curve in curves.items()}
    assert (firsts["last"], firsts["mean"]) == ([7, 15, 18], [3.5, 11.5, 17])
    assert firsts["longest"] == [2, 15, 18]
    assert curves["sum"] == [(0, 8, 8, 100), (8, 16, 8, 0), (16, 19, 3, 0)]


def test_saved_states_do_not_grow_and_name_no_forgotten_learner(tmp_path, fleet, writer):
    def saved():
        logger(tmp_path).close(WAIT_S)
        read_record(tmp_path)
        return "".join(
            (tmp_path / one).read_text() for one in (STATE, "loggers/kept-counters.json")
        )

    young = saved()
    # the histogram of agreements would still be filling its thousand bins
    append(tmp_path, [row | {"agreement": 0.5} for row in fleet.rounds(960)])
    old = saved()
    assert old.count(",") <= 1.02 * young.count(",")
    names = {f"host-{number:05d}" for number in range(fleet.joins + 1)}
    assert {name for name in names if name in old} == {one.name for one in fleet.live + fleet.gone}


def test_a_record_that_was_saved_often_equals_one_of_a_single_pass(tmp_path, parsed):
    events = fleet_tape(3, 40)
    for begin in range(0, len(events), 50):
        append(tmp_path, events[begin : begin + 50])
        read_record(tmp_path)
    assert len(parsed) == len(events)
    often = read_record(tmp_path)
    (tmp_path / STATE).unlink()
    once = read_record(tmp_path)
    assert often.reader.summary() == once.reader.summary() == summarize(events)
    assert follower._to_json(often.series) == follower._to_json(once.series)


def test_forgetting_changes_no_total(tmp_path, fleet):
    events, record = list(read_tape(tmp_path / TAPE)), read_record(tmp_path)
    short, full = record.reader.summary(), summarize(e for e in events if e["event"] != "forgotten")
    assert_valid(short)
    assert (len(short["per_learner"]), short["forgotten"]["learners"]) == (5, 30)
    for key in short["forgotten"].keys() - {"learners", "reloads"}:
        assert total_of(short, key) == pytest.approx(total_of(full, key)), key
    for key in ("bytes", "uptime", "tokens_merged_share", "rounds", "contributors"):
        assert short[key] == pytest.approx(full[key]), key
    assert short["goodput"] == pytest.approx(0.95, abs=0.02)
    agreements = [event["agreement"] for event in events if event["event"] == "merge"]
    assert record.series.merges.mean_agreement == pytest.approx(fmean(agreements))
    assert sum(row[2] for row in record.series.traffic.transfers) == full["bytes"]["up"]


def test_a_learner_that_a_restart_remembers_again_counts_once():
    fleet = FleetRows(sites=3, fragments=2, replace_every=2, remembered=2)
    tape = Tape([*fleet.start(), *fleet.rounds(4)])
    ledgers = {one.name: one.ledger() for one in fleet.live + fleet.gone}
    at_checkpoint = total_of(summarize(tape.events), "tokens_merged")
    tape.events += fleet.rounds(4)
    tape.add("syncer_start", 9.0, epoch=2, versions=[[1, 2]] * 2, ledgers=ledgers, forgotten=[])
    tape.add("forgotten", 9.0, learner="host-00001", fragments=ledgers["host-00001"])
    tape.join(9.0, "host-00001", 2)
    tape.join(9.0, "host-00002", 2)
    for end in range(len(tape.events) - 3, len(tape.events) + 1):
        assert total_of(summarize(tape.events[:end]), "tokens_merged") == at_checkpoint > 0


def test_the_totals_are_the_syncers_over_replacements_a_restart_and_a_rollback(monkeypatch):
    def write_row(run, event, **fields):
        events.append({"event": event, "t_s": float(len(events)), **fields})

    def check(core):
        summary = summarize(events)
        assert_valid(summary)
        assert total_of(summary, "tokens_merged") == pytest.approx(core.run.tokens_merged)
        return summary

    events, states = [], []
    monkeypatch.setattr(RunState, "write_row", write_row)
    fleet = Fleet(Setting(sites=3, lifetime_s=40, parameters=1e8, step_s=2.0, merge_s=0.0))
    fleet.run_until(lambda: fleet.core.run.merges > 24)
    for forgotten in (3, 9):
        states.append(fleet.core.state())
        while sum(event["event"] == "forgotten" for event in events) < forgotten:
            measure(fleet, 20)
    assert check(fleet.core)["per_learner"].keys() <= fleet.core.run.arrivals.generations.keys()
    check(SyncerCore(fleet.core.config, run_id="fleet", epoch=2, restored=states[1]))
    state, lost = rolled_back(*states, 3, 1)
    for fields in lost:
        write_row(None, "lost", **fields)
    check(SyncerCore(fleet.core.config, run_id="fleet", epoch=4, restored=state))


def test_many_restarts_under_one_id_leave_sums(tmp_path):
    tape = Tape()
    tape.start(1, [10])
    for life in range(1, 101):
        tape.join(10.0 * life, "0", life)
        tape.state(10.0 * life, "0", "training", life)
        tape.stats(10.0 * life + 8, "0", 5 * life, 100, life, seconds_stepping=7, bytes_up=3)
        tape.add("dead", 10.0 * life + 8, learner="0", generation=life, cause="lease")
    append(tmp_path, tape.events)
    record = read_record(tmp_path)
    summary, life = record.reader.summary(), record.reader.lives.learners["0"]
    assert max(map(len, (life.incarnations, life.wire, record.series.lanes()["0"]))) <= 17
    sums = [total_of(summary, key) for key in ("steps", "tokens", "seconds_alive")]
    assert sums == [500, 10_000, 800] and summary["bytes"]["up"] == 300
    assert (summary["goodput"], summary["uptime"]) == (700 / 998, 800 / 998)


def test_a_start_without_ledgers_gets_those_that_its_syncer_had(tmp_path):
    tape = Tape(fleet_tape(2, 40))
    tape.add("syncer_start", 999.0, epoch=2, versions=[[1, 1]] * 4)
    ledgers = tape.events[-1].pop("ledgers")
    append(tmp_path, tape.events)
    assert [*read_tape(tmp_path / "tape.jsonl")][-1]["ledgers"] == ledgers
    firsts = [row for row in tape.events if row["event"] == "merge" and row["version"][1] == 1]
    then = summarize(tape.events[: tape.events.index(firsts[-1]) + 1])
    now = read_results(tmp_path).reader.summary()
    assert total_of(now, "tokens_merged") == total_of(then, "tokens_merged") > 0


def test_a_launchs_end_and_a_report_read_only_new_rows(tmp_path, fleet, parsed):
    row = {"file": "step-1-2.ckpt", "loss": 3.0}  # of a checkpoint that is no longer recent
    (tmp_path / "evaluations.jsonl").write_text(json.dumps(row) + "\n")
    read_record(tmp_path)
    parsed.clear()
    finish_run(tmp_path, "interrupted")
    assert "only in the totals: 30 learners" in report_run(tmp_path).read_text()
    evaluated, ended = map(json.loads, parsed)
    assert (round(evaluated["checkpoint_t_s"]), ended["status"]) == (2, "interrupted")


@pytest.mark.parametrize("has_counters", [True, False])
def test_a_resumed_logger_gets_every_point_once(tmp_path, fleet, writer, parsed, has_counters):
    writer.gate.clear()
    slow = logger(tmp_path)
    slow.close(0.0)  # the run is stopped while its logger is behind
    writer.gate.set()
    slow.close(WAIT_S)
    assert not writer.seen
    for _ in range(2):
        if not has_counters:
            (tmp_path / "loggers/kept-counters.json").unlink()
        resumed = logger(tmp_path, from_start=False)
        append(tmp_path, fleet.rounds(10))
        resumed.close(WAIT_S)
    assert writer.seen == all_points(tmp_path)
    assert (len(parsed) == len(list(read_tape(tmp_path / TAPE)))) == has_counters


def test_a_logger_on_a_new_machine_counts_on_from_the_record(tmp_path, fleet, writer, parsed):
    read_record(tmp_path)
    parsed.clear()
    log = logger(tmp_path, from_start=False)
    append(tmp_path, rows := list(fleet.rounds(4)))
    log.close(WAIT_S)
    assert len(parsed) == len(rows)
    goodputs = [point.value for point in all_points(tmp_path) if point.name == "goodput"]
    assert writer.values("goodput")[-1] == pytest.approx(goodputs[-1], abs=0.01)
    assert max(writer.values("bytes_up")) > 3 * 64 * 21e6


def test_a_logger_far_behind_a_finished_run_gets_its_results(tmp_path, fleet, writer, caplog):
    append(tmp_path, [evaluation(70, loss=2.0)])
    writer.gate.clear()
    log = logger(tmp_path)
    log.begin_closing(WAIT_S, {"status": "finished"})
    log._hurry_s -= WAIT_S
    writer.gate.set()
    log.close(WAIT_S)
    assert writer.values("validation_loss") == [2.0] and writer.summary
    assert "was too slow for" in caplog.text


@pytest.mark.integration
@pytest.mark.virtual
def test_a_compressed_run_is_replayed_branched_and_rolled_back(tmp_path, monkeypatch, capsys):
    from tests.simulated_runs import Silent, prepare, settings_of

    monkeypatch.setattr("dd_lightning.records.tape.PART_BYTES", 4000)
    monkeypatch.setattr("dd_lightning.records.tape.RECENT_BYTES", 2000)
    monkeypatch.setattr("dd_lightning.records.running_summary.EVERY_S", 0.05)
    run, until = tmp_path / "run", time.monotonic() + WAIT_S

    def let_it_compress():  # virtual time does not wait for that thread
        is_due = (run / TAPE).exists() and not uncompressed(run / TAPE).start
        while is_due and (run / TAPE).stat().st_size > 16_000 and time.monotonic() < until:
            time.sleep(0.01)

    settings = ("trainer.max_steps=40", "chaos=kill_syncer", "chaos.at_step=25")
    run.mkdir()
    played = prepare(settings_of(tmp_path, *settings), run, Silent(let_it_compress)).execute()
    assert played.status == "finished" and list(parts_folder(run / TAPE).iterdir())
    events, summary = list(read_tape(run / TAPE)), json.loads((run / "summary.json").read_text())
    assert summary | summarize(events) == summary
    assert sum(event["event"] == "syncer_start" for event in events) == 2
    unfinished = summarize(event for event in events if event["event"] != "ledger")
    assert total_of(unfinished, "tokens_merged") == total_of(summary, "tokens_merged")
    assert main(["replay", str(run)]) == 0
    assert f"equal: {summary['rounds']} merges" in capsys.readouterr().out
    assert main(["rollback", str(run), "--to-step", "35", "--into", str(tmp_path / "b")]) == 0
    merges = [event for event in read_tape(tmp_path / "b" / TAPE) if event["event"] == "merge"]
    assert (
        merges and merges == [event for event in events if event["event"] == "merge"][: len(merges)]
    )
    assert main(["rollback", str(run), "--to-step", "35"]) == 0
    assert list(read_tape(run / TAPE))[: len(events)] == events
    shutil.rmtree(parts_folder(run / TAPE))
    assert len(read_results(run).reader.summary()["rollbacks"]) == 1


def test_the_evaluation_of_a_rollbacks_checkpoint_has_the_rollbacks_time(tmp_path):
    row = {"event": "rollback", "t_s": 5.0, "from_step": 9, "to_step": 4, "left": "a"}
    append(tmp_path, [*fleet_tape(3, 4), row | {"file": "b", "tokens_merged": 40}])
    evaluation = '{"event":"evaluation","t_s":0,"file":"b","loss":1,"metrics":{}}\n'
    (tmp_path / "evaluations.jsonl").write_text(evaluation)
    [found] = read_record(tmp_path).new_evaluations(tmp_path)
    assert (found["checkpoint_t_s"], found["tokens_merged"]) == (5.0, 40)
