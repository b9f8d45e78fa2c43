"""Every setting of the syncer reaches it from each way to start, and from a resume."""

import ast
import re
from pathlib import Path

import pytest

import dd_lightning
from dd_lightning.errors import SettingError
from dd_lightning.experiment.running.configs import write_configs
from dd_lightning.experiment.settings.command_line import check_command_line, with_open_keys
from dd_lightning.experiment.settings.site_settings import with_sites
from dd_lightning.experiment.settings.syncer_settings import ALIASES, OPEN, REFUSED
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.launch.commands.run import to_overrides
from dd_lightning.launch.resuming.extension import changes_in, store_changes, without_effect
from dd_lightning.launch.resuming.resume import read_run
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.settings.nested import value_at
from dd_lightning.settings.yaml_files import read_yaml
from dd_lightning.syncer.resuming import continued
from dd_lightning.syncer.settings import load_config
from tests.unit.test_launch_settings import resolved

pytestmark = pytest.mark.unit
DEFAULTS = SyncerConfig().to_dict()
FIELDS = {
    "max_steps": 100_000,
    "budget_tokens": 10**9,
    "checkpoint_every_s": 77.0,
    "checkpoint_keep": 5,
    "checkpoint_history": 2,
    "keep_every_tokens": 10**6,
    "keep_at_steps": [5, 9],
    "mirror_every_s": 99.0,
    "merge_threads": 3,
    "reserved_cores": 6,
    "insecure": True,
    "advertise": "localhost",
    "run_id": "mine",
    "gpu_memory_gb": 40.0,
}
REMEDIES = {
    "algorithm.halves_interval": True,
    "algorithm.outer.lr": 0.123,
    "algorithm.outer.momentum": 0.45,
    "algorithm.quorum": 2,
    "algorithm.min_learners": 2,
    "algorithm.max_in_flight": 7,
    "algorithm.merge": "whitened",
    "algorithm.grace_cap": 9,
    "algorithm.max_norm_ratio": 11,
    "algorithm.on_lost_quorum": "wait",
    **{f"timeouts.{name}": 1000 * (one or 1000) for name, one in DEFAULTS["timeouts"].items()},
}
NEED_A_NEW_RUN = {
    "algorithm.sync_every": 50,
    "algorithm.fragments": 5,
    "algorithm.fragmentation": "tensor",
    "algorithm.apply": "rebase",
    "algorithm.codec": "int8",
    "algorithm.clock": "own",
    "algorithm.local_tensors": "queue",
    "algorithm.max_learners": 9,
}
WAYS = {
    "launch": lambda words: [re.sub("^(syncer.)?max_steps", "trainer.max_steps", w) for w in words],
    "run": lambda words: to_overrides([*words, __file__]),
    "sites": lambda words: to_overrides(["--sites", "a,b,c", *words, __file__]),
    "slurm": lambda words: to_overrides(["--launcher", "slurm", *words, __file__]),
}


def typed(settings, prefix=""):
    return [f"{prefix}{key}={value}" for key, value in settings.items()]


def composed(way, words):
    overrides = with_open_keys(WAYS[way](words))
    return overrides, with_sites(resolved(*overrides))


def start(way, words, folder):
    """Return the settings with which the run's syncer starts."""
    write_configs(check_settings(composed(way, words)[1]), folder)
    (folder / "tape.jsonl").touch()
    return load_config(folder / "syncer.yaml", [])


def resume(way, words, folder, before):
    """Return the settings of the resumed syncer, and the overrides that were named as ignored."""
    overrides, given = composed(way, [*words, "launcher.resume=last"])
    changes = changes_in(overrides, given)
    stored = read_run(folder, "last", changes)
    store_changes(check_settings(stored), folder, changes)
    config = continued(before.to_dict(), read_yaml(folder / "syncer.yaml"))
    return config, [said.split()[0] for said in without_effect(overrides, given, stored)]


def picked(config, keys):
    return {key: value_at(config.to_dict(), key) for key in keys}


def test_the_examples_cover_every_field():
    assert FIELDS.keys() == set(OPEN)
    assert all(value != DEFAULTS[name] for name, value in FIELDS.items())


@pytest.mark.parametrize(("way", "prefix"), [*((way, "") for way in WAYS), ("run", "syncer.")])
def test_every_field_reaches_the_syncer(way, prefix, tmp_path):
    shared = {"learners": 3, "seed": 8, "algorithm.quorum": 2, "timeouts.lease": 11}
    config = start(way, typed(FIELDS, prefix) + typed(shared), tmp_path)
    assert picked(config, FIELDS | shared) == FIELDS | shared
    assert picked(load_config(None, typed(FIELDS | shared)), FIELDS | shared) == FIELDS | shared


def test_a_file_may_have_the_group_or_the_aliases():
    values, own = resolved(), {name: FIELDS[name] for name in ALIASES}
    assert picked(check_settings(values).syncer, own) == picked(SyncerConfig(), own)
    assert picked(check_settings(values | {"syncer": own}).syncer, own) == own
    with pytest.warns(UserWarning, match="merge_threads=2 has no effect beside syncer.merge_thr"):
        check_settings(values | {"merge_threads": 2, "syncer": own})


def test_a_refusal_says_what_to_type():
    values = resolved()
    for group, said in [
        *(
            ({name: 1}, re.escape(f"cannot be set here. {fix}".strip()))
            for name, fix in REFUSED.items()
        ),
        ({"max_steps": 5}, r"as trainer\.max_steps"),
        ({"advertisse": "a"}, r"Did you mean syncer\.advertise"),
        ({"reserved_cores": -1}, r"^syncer\.reserved_cores is -1; allowed: an integer >= 0"),
        ({"checkpoint_history": "all"}, r"^checkpoint\.history is 'all'; allowed: an integer"),
    ]:
        with pytest.raises(SettingError, match=said):
            check_settings(values | {"syncer": group})


def test_a_script_is_told_that_the_trainers_settings_are_not_its_own(capsys):
    check_command_line(to_overrides(["trainer.max_steps=900", __file__]))
    assert re.search("has no effect on a script.* give max_steps=900", capsys.readouterr().err)


@pytest.mark.parametrize("way", WAYS)
def test_a_resume_takes_each_remedy_or_names_it(way, tmp_path):
    before = start(way, [], tmp_path).for_steps(500)
    taken = {name: value for name, value in (FIELDS | REMEDIES).items() if name != "run_id"}
    config, ignored = resume(way, typed(taken | NEED_A_NEW_RUN), tmp_path, before)
    assert picked(config, taken) == taken
    assert picked(config, NEED_A_NEW_RUN) == picked(before, NEED_A_NEW_RUN)
    assert ignored == typed(NEED_A_NEW_RUN)
    assert resume(way, [], tmp_path, config) == (config, [])  # the next resume keeps them


def test_every_setting_that_a_message_names_is_held_against_a_resume():
    named, root = set(), Path(dd_lightning.__file__).parent
    for path in (
        *root.glob("protocol/**/*.py"),
        *root.glob("syncer/*.py"),
        *root.glob("learner/**/*.py"),
    ):
        nodes = [] if path.name == "config.py" else list(ast.walk(ast.parse(path.read_text())))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        for node in nodes:
            if isinstance(node, ast.Constant) and node not in docstrings:
                named.update(
                    re.findall(r"(?<![\w.])(?:algorithm|timeouts)(?:\.\w+)+", str(node.value))
                )
    assert "algorithm.outer.lr" in named
    assert named - {"algorithm.preset", "algorithm.md", *REMEDIES, *NEED_A_NEW_RUN} == set()


def test_the_same_command_resumes_without_a_warning(tmp_path):
    words = ["seed=4", "network=lan", "algorithm=auto", "algorithm.outer={lr: auto}"]
    words += ["algorithm.sync_every=30", "checkpoint={keep: 2}", "launcher.step_floor_s=0.1"]
    before = start("launch", words, tmp_path)
    assert resume("launch", words, tmp_path, before) == (before, [])


@pytest.mark.parametrize(("not_before", "every_s"), [("first_checkpoint", 30), ("start", "auto")])
def test_faults_do_not_wait_for_the_rare_checkpoint_of_a_large_model(not_before, every_s):
    values = resolved("chaos=kill_learner", f"chaos.not_before={not_before}")
    assert check_settings(values).syncer.checkpoint_every_s == every_s
