"""`--metrics`: what is served, and what Prometheus makes of it."""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
import urllib.error
import urllib.parse

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from dd_lightning.commands import status
from dd_lightning.syncer import metrics
from dd_lightning.syncer.status import StatusReport
from dd_lightning.transport.addresses import Address, free_pair
from tests.pages import DOCS
from tests.scripted_core import ScriptedCore
from tests.support.servers import get, program, serving
from tests.support.unattended import SETTINGS, Unattended
from tests.syncer_process import until

pytestmark = [pytest.mark.integration, pytest.mark.patient]
ALERTS, DASHBOARD = DOCS / "deploy" / "alerts.yaml", DOCS / "deploy" / "grafana.json"


@pytest.fixture
def monitor():
    with contextlib.closing(metrics.Monitor(Address("127.0.0.1", 0))) as made:
        yield made


def a_status() -> dict:
    """Learner 0 was merged once, at second 4 or so; learner 1 is lost."""
    driven = ScriptedCore(2).started("0", "1").opened(1)
    driven.receive("0", driven.contribution("0", 1), payload="p")
    driven.core.disconnected("1", driven.now)
    driven.advance(1.0)
    driven.member("0").losses, driven.member("0").seconds_stepping = (2.5,), 1.0
    report = StatusReport(driven.core.status, lambda session: (0, 0), lambda: (0, 0), began_s=0.0)
    report.has_mirror, report.merges = True, len(driven.merges)
    return report.status(driven.now) | {"checkpoint_every_s": driven.core.checkpoints.every_s}


def test_the_metrics_are_those_that_rules_and_dashboard_use(monitor) -> None:
    monitor.publish(a_status())
    text = get(f"http://127.0.0.1:{monitor.port}/metrics").decode()
    samples = [one for family in text_string_to_metric_families(text) for one in family.samples]
    values = {(one.name, *one.labels.values()): one.value for one in samples}
    assert all(one.name.startswith("dd_") for one in samples)
    assert values["dd_merges_total",] == values["dd_learner_state", "1", "lost"] == 1
    assert values["dd_learner_loss", "0"] == 2.5 and ("dd_learner_loss", "1") not in values
    used = set(re.findall(r"\bdd_\w+", ALERTS.read_text() + DASHBOARD.read_text()))
    assert len(used) > 10 and used <= {one.name for one in samples}


def test_healthz_fails_only_where_a_restart_helps(monitor, monkeypatch) -> None:
    url = f"http://127.0.0.1:{monitor.port}/healthz"
    assert json.loads(get(url))["state"] == "starting"
    monitor.publish(a_status() | {"problems": ["no learner is connected"]})
    assert json.loads(get(url))["problems"] == ["no learner is connected"]
    monkeypatch.setattr(metrics, "STUCK_S", 0.0)
    with pytest.raises(urllib.error.HTTPError, match="503") as raised:
        get(url)
    raised.value.close()
    monitor.publish(a_status() | {"state": "finished"})  # however long the last copy takes
    assert json.loads(get(url))["alive"]


@pytest.mark.slow
def test_promtool_accepts_the_rules_and_each_fires_for_its_cause(tmp_path) -> None:
    causes = {
        "DDSyncerDown": {'up{job="dd-lightning"}': "0+0x60"},
        "DDNoMerge": {"dd_last_merge_age_seconds": "0+60x60"},
        "DDLearnerLost": {
            'dd_learner_state{learner="0",state="lost"}': "1+0x60",
            'dd_learner_silent_seconds{learner="0"}': "0+60x60",
        },
        "DDMostTokensAbsent": {"dd_absent_tokens_ratio": "0.9+0x60"},
        "DDLearnerStalled": {
            'dd_learner_state{learner="0",state="training"}': "1+0x60",
            'dd_learner_stalled{learner="0"}': "1+0x60",
        },
        "DDLearnerFaulty": {'dd_learner_faults{learner="0"}': "0+0x40 1+0x20"},
        "DDLearnerLossHigh": {'dd_learner_loss_high{learner="0"}': "1+0x60"},
        "DDRunRuined": {"dd_ruined": "0+0x40 1+0x20"},
        "DDCheckpointOld": {
            "dd_checkpoint_age_seconds": "0+60x60",
            "dd_last_merge_age_seconds": "1+0x60",
        },
        "DDMirrorOld": {"dd_mirror_age_seconds": "0+60x60", "dd_checkpoint_age_seconds": "9+0x60"},
        "DDWorkLost": {
            'dd_learner_tokens{fate="lost"}': "0+50x60",
            'dd_learner_tokens{fate="merged"}': "0+50x60",
        },
    }
    rules = yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"]
    assert [rule["alert"] for rule in rules] == list(causes)
    up, gone = {'up{job="dd-lightning"}': "1+0x60"}, ("DDSyncerDown", {})
    up["dd_checkpoint_interval_seconds"] = "30+0x60"
    # a billion parameters: checkpoints and copies of this age are no cause
    rare = up | causes["DDCheckpointOld"] | {"dd_checkpoint_interval_seconds": "2629+0x60"}
    rare |= {"dd_mirror_age_seconds": "2629+60x60"} | causes["DDRunRuined"]
    cases = [*((name, up | one) for name, one in causes.items()), gone, ("DDRunRuined", rare)]
    firing = 'count by (alertname) (ALERTS{alertstate="firing"})'
    tests = [
        {
            "interval": "1m",
            "input_series": [{"series": name, "values": one} for name, one in series.items()],
            "promql_expr_test": [
                {"expr": firing, "eval_time": "2m", "exp_samples": []},
                {
                    "expr": firing,
                    "eval_time": "50m",
                    "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1}],
                },
            ],
        }
        for alert, series in cases
    ]
    file = tmp_path / "tests.yaml"
    file.write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "tests": tests}))
    for arguments in (["check", "rules", str(ALERTS)], ["test", "rules", str(file)]):
        done = subprocess.run([program("promtool"), *arguments], capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_prometheus_scrapes_a_run_and_alerts_when_its_learners_are_gone(tmp_path, capsys) -> None:
    address = f"127.0.0.1:{free_pair('127.0.0.1')}"

    def query(expression: str) -> list:
        url = f"http://{address}/api/v1/query?{urllib.parse.urlencode({'query': expression})}"
        return json.loads(get(url))["data"]["result"]

    no_merge = 'ALERTS{alertname="DDNoMerge",alertstate="firing"}'
    command = [program("prometheus"), f"--config.file={tmp_path / 'prometheus.yaml'}"]
    command += [f"--storage.tsdb.path={tmp_path / 'data'}", f"--web.listen-address={address}"]
    with Unattended(tmp_path) as run:
        run.start_syncers(*SETTINGS, "--metrics", "127.0.0.1:0", "--mirror", str(tmp_path / "m"))
        run.start_learners()
        run.until_all_are_merged(epoch=1)
        (tmp_path / "alerts.yaml").write_text(ALERTS.read_text().replace("> 600", "> 8"))
        targets = [{"targets": [urllib.parse.urlsplit(run.said["metrics"]).netloc]}]
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["alerts.yaml"],
            "scrape_configs": [{"job_name": "dd-lightning", "static_configs": targets}],
        }
        (tmp_path / "prometheus.yaml").write_text(yaml.safe_dump(config))
        with serving(command, f"http://{address}/-/ready", tmp_path / "prometheus.log"):
            until(lambda: query("increase(dd_merges_total[10s]) > 0"))
            assert not query(no_merge) and status.main([run.address, "--json"]) == 0
            for panel in json.loads(DASHBOARD.read_text())["panels"]:
                asked = panel["targets"][0]["expr"].replace("$instance", ".*")
                until(lambda asked=asked: query(asked.replace("$__rate_interval", "1m")))
            for learner in run.learners:
                learner.kill()
            until(lambda: query(no_merge))
            assert status.main([run.address, "--json"]) == status.UNWELL
    assert "unwell: no learner is connected" in capsys.readouterr().err
