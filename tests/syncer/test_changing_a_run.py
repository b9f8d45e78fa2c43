"""What an operator may do to a run with keys, and a learner may not."""

from __future__ import annotations

import json
import socket

import pytest

from dd_lightning.commands import checkpoint, keys, status, stop
from dd_lightning.transport.keys import new_keys
from tests.support.unattended import SETTINGS, Unattended
from tests.syncer_process import END_S, until

pytestmark = [pytest.mark.integration, pytest.mark.patient]


@pytest.mark.slow
def test_only_an_operator_stops_a_run_and_a_revoked_learner_is_out(tmp_path, monkeypatch, capsys):
    new_keys(tmp_path, ["0", "1"], "ann")
    with Unattended(tmp_path) as run:
        secured = ["--key", str(tmp_path / "syncer.key"), "--allow", str(tmp_path / "allowed.yaml")]
        run.start_syncers(*secured, *SETTINGS)
        learners = []
        for one in "01":
            monkeypatch.setenv("DD_KEY", str(tmp_path / f"learner-{one}.key"))
            run.start_learners(ids=one)
            learners += run.learners
        run.learners = learners
        run.until_all_are_merged(epoch=1)
        as_learner = [run.address, "--key", str(tmp_path / "learner-0.key"), "--timeout", "60"]
        assert [command.main(as_learner) for command in (stop, checkpoint, status)] == [1, 1, 0]
        assert capsys.readouterr().err.count("allowed: an operator's key") == 2
        assert "stop with the key of learner 0 is refused" in run.log
        assert keys.main(["revoke", "--dir", str(tmp_path), "--learners", "1"]) == 0
        until(lambda: "its key was revoked" in [one["cause"] for one in run.events("dead")])
        assert stop.main([run.address, "--key", str(tmp_path / "operator-ann.key")]) == 0
        assert (learners[0].wait(END_S), run.syncers[0].wait(END_S)) == (0, 130)


def test_status_reads_the_folder_of_the_first_release(tmp_path, capsys) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        port = unused.getsockname()[1]
        ports = {"store": port, "channel": 1, "address": f"tcp://127.0.0.1:{port}", "pid": 1}
        (tmp_path / "syncer").mkdir()
        (tmp_path / "syncer" / "ports.json").write_text(json.dumps(ports))
        assert status.main([str(tmp_path), "--timeout", "0.2"]) == status.UNREACHABLE
    assert f"no answer of a syncer at tcp://127.0.0.1:{port}" in capsys.readouterr().err
