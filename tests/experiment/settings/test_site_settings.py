"""Sites' settings, files, shares of the data and reports. Nothing is dialled."""

from __future__ import annotations

import subprocess

import msgspec
import pytest
import yaml

from dd_lightning.cli import main
from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.learner import data_share
from dd_lightning.experiment.settings.site_settings import (
    parse_entry,
    shares_of,
    sites_of,
    with_sites,
)
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.launch.commands.run import to_overrides
from dd_lightning.launch.sites.remote_shell import remote_script
from dd_lightning.launch.sites.site_file import SiteFile, site_path
from dd_lightning.launch.sweep.jobs import job_mirror
from dd_lightning.learner.options import check_codec
from dd_lightning.records.data_account import Account, read_account
from dd_lightning.records.site_reports import SiteReports, final_report
from dd_lightning.transport.keys import read_allowed
from tests.pages import DOCS, fenced
from tests.sites import settings_of, write_run
from tests.unit.test_launch_settings import resolved

pytestmark = pytest.mark.unit
LM = ("task=causal_lm", "task.data.train=/corpus", "task.data.validation=/val")


def test_wrong_sites_are_refused_by_name():
    values = resolved("launcher=sites", *LM)
    for sites, said in [
        (None, "launcher.sites is None"),
        (["a", "a"], "different names"),
        (["../a"], "a site's name is '../a'"),
        ({False: {}}, "Quote a name"),
        ({"a": "host"}, "site a is 'host'"),
        ({"a": {"shh": "h"}}, "site a: shh .* Did you mean ssh"),
        ({"a": {"ssh": "-p 22 h"}}, "site a: ssh is"),
        ({"a": {"tunnel": True}}, "only beside `ssh"),
        ({"a": {"ssh": "h", "tunnel": True, "slurm": None}}, "false beside `slurm`"),
        ({"a": {"proxy": "http://me:word@h:1"}}, "site a: proxy has a user or password"),
        ({"a": {"address": "h:1"}}, "site a: The address"),
        ({"a": {"algorithm.sync_every": 30}}, "site a: algorithm is not a setting"),
        ({"a": {"task.data.trains": "x"}}, "site a: .* Did you mean task.data.train"),
        ({"a": {"learner.devices": 0}}, "site a: learner.devices is 0"),
    ]:
        values["launcher"]["sites"] = sites
        with pytest.raises(SettingError, match=said):
            check_settings(with_sites(values))


def test_a_scripts_arguments_as_one_text_are_refused():
    values = resolved("launcher=sites", "task=script", f"task.script={__file__}")
    values["launcher"]["sites"] = {"a": {"task.arguments": "--pace 1"}}
    with pytest.raises(
        SettingError, match=r"site a: task\.arguments is '--pace 1'; allowed: a list"
    ):
        check_settings(with_sites(values))


def test_the_names_may_stand_below_a_key_sites(tmp_path):
    (file := tmp_path / "sites.yaml").write_text("sites:\n  tokyo: {}\n  paris: {}\n")
    assert settings_of(str(file)).learner_ids == ["tokyo", "paris"]


def test_the_sites_of_the_page_as_windows_saves_them(tmp_path):
    file, found = tmp_path / "sites.yaml", []
    for text in fenced(DOCS / "sites.md", "yaml"):
        file.write_text(text, encoding="utf-8-sig", newline="\r\n")
        settings = settings_of(str(file), *LM)
        found.append((settings.learner_ids, settings.launcher.listen))
    assert found == [(["tokyo", "paris"], "tcp://0.0.0.0:29400"), (["lima"], "tcp://127.0.0.1:0")]


def test_only_sites_with_the_same_files_divide_them():
    local, bucket = {"task.data.train": "/data"}, {"task.data.train": "s3://b/x"}
    sites = dict(a={}, b=local, c=local, d=bucket, e=bucket, f=local | {"dataset": "run"})
    shares = shares_of(settings_of(sites, *LM).values).values()
    parts = [(one.index, one.count) for one in shares]
    assert parts == [(0, 2), (0, 1), (0, 1), (0, 2), (1, 2), (1, 2)]


def test_a_learner_with_a_name_and_files_of_its_own_reads_them_all():
    own = "learner.overrides={tokyo:{task:{data:{train:/ja}}}}"
    with pytest.warns(UserWarning, match="learner.overrides of tokyo"):
        values = check_settings(resolved(*LM, "learners=3", own)).values
    assert data_share(values, "tokyo", 1, 3) == (0, 1)


def test_a_file_has_its_own_settings_and_nothing_of_the_others(tmp_path):
    sites = {"tokyo": {"task.data.train": {"/ja": 1}}, "paris": {"ssh": "hidden"}}
    write_run(tmp_path, sites, *LM, "launcher.mirror=/hidden", "task.data.train={web:1}")
    assert "hidden" not in site_path(tmp_path, "tokyo").read_text()
    tokyo, paris = (SiteFile.read(site_path(tmp_path, name)) for name in sites)
    moved = paris.overridden(parse_entry(["task.data.train=/my #1/*.txt"]))
    data = [one.overridden({}).settings["task"]["data"] for one in (tokyo, paris, moved)]
    assert [one["train"] for one in data] == [{"/ja": 1}, {"web": 1}, "/my #1/*.txt"]
    assert [one["validation"] for one in data] == [False, "/val", False]
    assert moved.share.dataset == "site paris"


def test_a_script_gets_its_arguments_as_typed(tmp_path):
    arguments = ["--lr", "1e-3", "089", "no", "a b", "\u00a0é", ""]
    overrides = to_overrides(["--sites", "a,b", "elsewhere.py", *arguments])
    assert with_sites(resolved(*overrides))["learners"] == 2
    write_run(tmp_path, ["a"], *overrides[:3])
    assert SiteFile.read(site_path(tmp_path, "a")).settings["task"]["arguments"] == arguments


def test_a_file_opens_under_every_release_of_its_format(tmp_path):
    file = write_run(tmp_path, ["a"])["a"]
    msgspec.structs.replace(file, version="10.0").write(site_path(tmp_path, "a"))
    assert SiteFile.read(site_path(tmp_path, "a")).settings == file.settings


def test_a_wrong_file_is_one_line(tmp_path, capsys):
    files = write_run(tmp_path, ["new", "open"])
    msgspec.structs.replace(files["new"], format=9, version="10.0").write(
        site_path(tmp_path, "new")
    )
    site_path(tmp_path, "open").chmod(0o644)
    for path, said in [
        (site_path(tmp_path, "new"), "site new: its file needs dd-lightning 10.0"),
        (site_path(tmp_path, "open"), "chmod 600"),
        (tmp_path / "config.yaml", "is no site's file"),
    ]:
        assert main(["join", str(path), "--stop", f"--folder={tmp_path}"]) == 2
        (line,) = capsys.readouterr().err.splitlines()
        assert said in line


def test_an_added_site_changes_no_other_share(tmp_path, capsys):
    before = write_run(tmp_path, ["a", "b"], *LM, "algorithm.max_learners=3")
    assert main(["add-site", str(tmp_path), "c"]) == 0
    assert capsys.readouterr().out.endswith("part 3 of 3 of the files of the run\n")
    assert main(["add-site", str(tmp_path), "d"]) == 0
    assert "part 1 of 3 of the files of the run" in capsys.readouterr().out
    assert main(["add-site", str(tmp_path), "c"]) == 2
    settings = check_settings(yaml.safe_load((tmp_path / "config.yaml").read_text()))
    assert settings.learner_ids == ["a", "b"]
    assert shares_of(settings.values)["b"] == before["b"].share
    assert "learner c" in read_allowed(tmp_path / "keys" / "allowed.yaml").values()


def test_paths_and_contents_stay_text_in_the_remote_script(tmp_path, monkeypatch):
    odd = '-it\'s a "$(touch made)" `touch made`; {x}\\ *\né'
    (tmp_path / odd).mkdir()
    setup = 'cat; dd-lightning() { pwd; cat "$2"; }'
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))
    script = remote_script(f"~/{odd}", setup, odd, ["--check"])
    output = subprocess.check_output(["bash", "-s"], input=script, text=True, cwd=tmp_path)
    assert f"\n{tmp_path / odd}\n{odd}\n" in output
    assert list(tmp_path.rglob("*")) == [tmp_path / odd]


def test_a_site_takes_no_class_from_the_syncer(monkeypatch):
    monkeypatch.setenv("DD_CODEC", '{"_target_": "mine.Codec"}')
    check_codec({"_target_": "mine.Codec"})
    with pytest.raises(SettingError, match=r"other\.Codec"):
        check_codec({"_target_": "other.Codec"})


def report(dataset: str, size: int) -> dict:
    account = Account([{"role": "train", "path": "/d", "files": 1, "bytes": size, "weight": 1}])
    account.read["documents"] = 7
    account.note("left_out", "no text", "a.bin")
    account.label(dataset)
    return {"dataset": dataset, "accounts": {"data_account.json": account.to_dict()}}


def test_reports_add_up_once_and_contradicting_files_are_warned_of(tmp_path):
    warnings = []
    reports = SiteReports(tmp_path, warnings.append)
    for _ in range(2):
        reports.take("a", report("x", 10))
        reports.take("b", report("y", 20))
    total = read_account(tmp_path)
    assert (total.read["documents"], total.count("left_out"), warnings) == (14, 2, [])
    reports.take("c", report("x", 20))
    assert "with a, whose files differ" in warnings[0] and "equal those of b" in warnings[1]


def test_a_malformed_report_stores_nothing(tmp_path):
    good = Account().to_dict()
    for site, accounts in [
        ("..", {}),
        ("a", {"../config.yaml": good}),
        ("a", {"data_account.json": good | {"read": {"tokens": "many"}}}),
        ("a", {"data_account.json": good | {"sources": [{}]}}),
    ]:
        with pytest.raises(ValueError):
            SiteReports(tmp_path, print).take(site, {"accounts": accounts})
    assert not list(tmp_path.iterdir())


def test_a_site_has_finished_when_all_its_ranks_have(tmp_path):
    for rank in range(2):
        assert final_report(tmp_path, "a") is None
        SiteReports(tmp_path, print).take("a", {"rank": rank, "ranks": 2, "exit_code": 0})
    assert final_report(tmp_path, "a").exit_code == 0


def test_each_run_of_a_sweep_has_a_mirror_and_a_resumed_one_keeps_it(tmp_path):
    first, second, anew = (job_mirror("s3://b/s/", tmp_path / job, None) for job in "010")
    assert len({first, second, anew}) == 3 and second.startswith("s3://b/s/1-")
    for before in (first, "s3://b/s"):
        assert job_mirror("s3://b/s", tmp_path / "0", before) == before


@pytest.mark.parametrize(
    ("typed", "devices"),
    [("", 8), ("learner=fsdp2", 8), ("learner=ddp learner.devices=2", 2), ("learner=single", 1)],
)
def test_ranks_that_the_user_has_chosen_win_over_a_sites_gpus(typed, devices):
    values = resolved("launcher=sites", *LM, *typed.split())
    own = {"gpus": "H100:8", "learner": {"devices": 4}}
    values["launcher"]["sites"] = {"a": {"gpus": "H100:8"}, "b": own}
    stored = with_sites(values, typed.split())
    found = [site.applied_to(stored)["learner"]["devices"] for site in sites_of(stored).values()]
    assert found == [devices, 4]
