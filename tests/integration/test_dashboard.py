"""`make dashboard`: what it says without runs, and that Ctrl-C ends all of Aim.

The second is slow: `aim up` imports for some ten seconds before it serves.
"""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import psutil
import pytest

from dd_lightning.lab.report.aim_view import aim_pages, shown_of
from dd_lightning.records.loggers import check_loggers, close_logs, follow_tape
from dd_lightning.transport.addresses import free_pair
from tests.fleet_tapes import fleet_tape
from tests.records.test_running_summary import append

pytestmark = [pytest.mark.integration, pytest.mark.patient]
SCRIPT = Path(__file__).parents[2] / "scripts" / "dashboard.py"


def first_page(*arguments):
    return next(iter(aim_pages(*arguments).values()))


@pytest.mark.aim
def test_without_a_repository_it_says_how_to_get_one(tmp_path: Path) -> None:
    command = [sys.executable, str(SCRIPT), "--repo", str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 2 and done.stdout == ""
    assert f"{tmp_path} has no .aim" in done.stderr and "make demo" in done.stderr


@pytest.mark.slow
@pytest.mark.aim
def test_it_serves_the_runs_and_ctrl_c_leaves_no_process_behind(tmp_path: Path) -> None:
    settings = check_loggers({"aim": {"repo": str(tmp_path)}})
    for name in ("older", "newest"):
        (folder := tmp_path / name).mkdir()
        metrics = {"loss": 1.0, "metrics": {"accuracy": 0.5}}
        last = {"event": "evaluation", "t_s": 99.0, "file": "last.ckpt", **metrics}
        last["checkpoint_t_s"] = 9.0
        append(folder, [*fleet_tape(2, 10), last])
        (log,) = follow_tape(settings, "run", folder, {}, 0.0, from_start=True)
        close_logs([log], 60.0)
        assert not log.failure and not log.dropped
    port = free_pair("127.0.0.1")
    command = [sys.executable, str(SCRIPT), "--repo", str(tmp_path), "--port", str(port)]
    dashboard = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    try:
        said = [dashboard.stdout.readline() for _ in range(4)]
        server, _, view = said[1].strip().partition("/metrics/")
        assert server == f"http://127.0.0.1:{port}"

        def get(path):
            with urllib.request.urlopen(f"{server}/api/{path}") as answer:
                return json.load(answer)

        assert get("projects/activity")["num_runs"] == 2
        select = get(f"apps/{view}")["state"]["select"]
        shown = [one["label"] for one in select["options"]]
        assert shown == ["accuracy", "validation_loss", "train_loss", "goodput", "tokens_per_s"]
        assert select["query"] == f'run.hash in ["{log.key}"]'
        pinned = [one["name"] for one in get("projects/pinned-sequences")["sequences"]]
        assert pinned[-5:] == ["train_loss", "train_loss", "goodput", *["tokens_per_s"] * 2]
        assert first_page(server) == said[1].strip() and len(get("dashboards")) == 3
        for line, axis in zip(said[2:], ("run_seconds", "bytes_sent"), strict=True):
            chart = get(f"apps/{line.strip().rpartition('/')[2]}")["state"]["chart"]
            assert chart["alignmentConfig"] == {"type": "custom", "metric": axis}
        both = first_page(server, shown_of(tmp_path)).rpartition("/")[2]
        assert get(f"apps/{both}")["state"]["chart"]["aggregationConfig"]["isApplied"]
        family = psutil.Process(dashboard.pid).children(recursive=True)
        assert len(family) >= 2  # aim up, and its server
        dashboard.send_signal(signal.SIGINT)
        assert dashboard.wait(30.0) == 0
    finally:
        dashboard.kill()
        dashboard.communicate()
    _, alive = psutil.wait_procs(family, timeout=5.0)
    assert alive == []
