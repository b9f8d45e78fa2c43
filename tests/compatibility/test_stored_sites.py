"""The sites of each release resume with their old files.

This test is not `patient`. The older runs overwrite, so their grace window is what a merge leaves
of two steps. On a busy machine nothing is left, and a site rightly fails for its unmerged work.
"""

import json
from pathlib import Path

import pytest

from tests.compatibility import aim_runs
from tests.compatibility.test_stored_runs import assert_went_on, release, since_0_3  # noqa: F401
from tests.sites import commands

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(400)]


@since_0_3
@pytest.mark.aim
def test_two_sites_resume_with_their_old_files_and_aims_run_goes_on(release, tmp_path):  # noqa: F811
    sites = ("tokyo", "paris")
    with commands() as run:
        home = run(tmp_path, "dd-lightning", *release["commands"]["sites"], "launcher.resume=last")
        home.until(lambda: "site paris:" in home.output)
        joined = [run(tmp_path / name, "dd-lightning", "join", f"{name}.site") for name in sites]
        for command in (*joined, home):
            command.ends_with(0)
    assert_went_on("home", set(sites))
    then, now = json.loads(Path("aim.json").read_text()), aim_runs.read("home")
    assert now["hash"] == then["hash"] and now["metrics"] != then["metrics"]
    for name, points in then["metrics"].items():
        assert dict(points).keys() <= dict(now["metrics"][name]).keys(), name
        if name.startswith("train_loss"):
            assert now["metrics"][name][0] == points[0]
