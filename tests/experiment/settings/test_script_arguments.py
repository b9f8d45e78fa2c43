"""A site's own arguments replace the launch's, and the operator is told what that leaves out."""

import pytest

from dd_lightning.experiment.settings.script_arguments import command_line, warning_of_dropped
from dd_lightning.experiment.settings.site_settings import with_sites
from dd_lightning.experiment.settings.tree import check_settings
from tests.unit.test_launch_settings import resolved

pytestmark = pytest.mark.unit


def task(words):
    return {"script": "train.py", "arguments": words.split()}


@pytest.mark.parametrize(
    ("launched", "own", "dropped"),
    [
        ("--lr 0.005", "--devices 2", "--lr 0.005"),
        ("--lr 0.005 --data en", "--data=ja", "--lr 0.005"),
        ("--shift -1 --fast", "--fast", "--shift -1"),
        ("model.lr=0.1 +data=en", "data=ja", "model.lr=0.1"),
        ("fit east --lr=0.1", "fit --lr 0.2", "<masked>"),
        ("east --lr 0.005", "west --lr=0.01 --devices 2", None),
        ("", "east", None),
    ],
)
def test_only_an_argument_without_a_replacement_is_named(launched, own, dropped):
    warning = warning_of_dropped("site a", task(launched), task(own))
    assert warning.startswith(f"site a runs without `{dropped}`") if dropped else not warning


def test_no_secret_is_shown():
    launched = task("--notify=hunter2 hunter2 --lr 1")
    assert "hunter2" not in command_line(launched) + warning_of_dropped("a", launched, task(""))


def test_the_launch_warns_for_sites_and_for_its_own_learners():
    script = ("task=script", f"task.script={__file__}", "task.arguments=[--lr,0.005]")
    values = resolved("launcher=sites", *script)
    values["launcher"]["sites"] = {"a": {"task.arguments": ["--data", "ja"]}, "b": {}}
    with pytest.warns(UserWarning, match="site a runs without `--lr 0.005`"):
        check_settings(with_sites(values))
    values = resolved(*script)
    values["learner"]["overrides"] = {"1": {"task": {"arguments": []}}}
    with pytest.warns(UserWarning, match="learner 1 runs without `--lr 0.005`"):
        check_settings(values)
