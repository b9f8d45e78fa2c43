"""A setting is declared in one place, and all else follows from its field."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from hydra import compose, initialize_config_dir

from dd_lightning.experiment.settings.composing import compose_values
from dd_lightning.experiment.settings.defaults import defaults_of_launch
from dd_lightning.experiment.settings.permissions import SETTINGS
from dd_lightning.experiment.settings.site_settings import Site
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.settings.fields import fields_of
from dd_lightning.settings.nested import flatten

pytestmark = pytest.mark.unit
ROOT = Path(__file__).parents[3]
CONF = ROOT / "conf"
GROUPS = ("algorithm", "chaos", "launcher", "learner", "network", "simulate", "timeouts", "trainer")
LAST_FIELD = "    def __post_init__(self) -> None:\n        check_fields(self)\n"
NEW_FIELD = '''    patience: Annotated[AtLeast1, Spelled("checkpoint.patience"), OF_THE_RUN] = 7
    """The syncer is this patient."""

'''
USES_IT = """
import sys
from pathlib import Path

import pytest
from configuration_reference import configuration_reference

from dd_lightning.experiment.settings.composing import compose_values
from dd_lightning.experiment.settings.permissions import permissions_of
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.settings.fields import May
from dd_lightning.syncer.flags import make_parser


def launched(*words):
    return check_settings(compose_values(words))


assert launched().values["checkpoint"]["patience"] == launched().syncer.patience == 7
for key in ("checkpoint.patience", "syncer.patience", "patience"):
    assert launched(f"{key}=3").syncer.patience == 3
with pytest.raises(ValueError, match="checkpoint.patience is 0; allowed: an integer >= 1"):
    launched("checkpoint.patience=0")
assert permissions_of("checkpoint.patience") == May.RESUME | May.SEND
row = "| `checkpoint.patience` | `7` | The syncer is this patient. |"
assert row in configuration_reference(Path(sys.argv[1]))
assert "patience=7" in make_parser().format_help()
"""


def launched(*words, config_dir=None):
    return check_settings(compose_values(words, config_dir))


def write(folder, name, values):
    (folder / name).parent.mkdir(exist_ok=True)
    (folder / name).write_text(yaml.safe_dump(values))


def test_a_new_field_is_all_that_a_new_setting_takes(tmp_path):
    package = tmp_path / "dd_lightning"
    shutil.copytree(ROOT / "dd_lightning", package)
    for name in ("conf", "tasks"):
        (package / name).symlink_to(ROOT / name)
    file = package / "protocol" / "config.py"
    file.write_text(file.read_text().replace(LAST_FIELD, NEW_FIELD + LAST_FIELD))
    paths = f"import sys; sys.path[:0] = {[str(tmp_path), str(ROOT / 'scripts')]}"
    ended = subprocess.run(
        [sys.executable, "-c", paths + USES_IT, CONF], capture_output=True, text=True
    )
    assert ended.returncode == 0, ended.stderr


def test_no_file_of_a_choice_repeats_a_default():
    repeated = []
    for file in (
        CONF / "config.yaml",
        *(file for group in GROUPS for file in CONF.glob(f"{group}/*.yaml")),
    ):
        prefix = "" if file.parent == CONF else f"{file.parent.name}."
        for key, value in flatten(yaml.safe_load(file.read_text()) or {}, prefix).items():
            field = SETTINGS.get(key)
            if field and not field.is_required and value == field.default:
                repeated.append(f"{file.name}: {key}")
    assert repeated == []


def test_every_setting_of_ours_has_its_help():
    fields = SETTINGS | fields_of(Site)
    passed_on = ("task", "trainer", "learner", "logger")
    bare = [key for key, field in fields.items() if not (field.help or field.section)]
    assert [key for key in bare if key not in passed_on and not key.startswith("trainer.")] == []


def test_a_file_of_the_users_needs_only_what_it_changes_and_the_run_stores_all(tmp_path):
    write(tmp_path, "timeouts/mine.yaml", {"lease": 20})
    write(tmp_path, "network/mine.yaml", {"name": "m", "regions": ["a"], "syncer_region": "a"})
    write(tmp_path, "algorithm/mine.yaml", {"defaults": ["diloco", "_self_"], "sync_every": 5})
    write(tmp_path, "launcher/mine.yaml", {"defaults": ["local", "_self_"], "step_log": True})
    choices = [f"{group}=mine" for group in ("timeouts", "network", "algorithm", "launcher")]
    added = ("network.rtt_ms=9", "+network.bandwidth_scale=0.5")
    settings = launched(*choices, *added, config_dir=tmp_path)
    assert (settings.syncer.timeouts.lease, settings.network.bandwidth_scale) == (20, 0.5)
    assert (settings.syncer.algorithm.quorum, settings.syncer.algorithm.sync_every) == ("all", 5)
    assert settings.launcher.step_log
    assert flatten(defaults_of_launch()).keys() <= flatten(settings.values).keys()


def test_a_launcher_refuses_the_settings_of_another():
    with pytest.raises(ValueError, match=r"launcher\.ssh_command is not a setting"):
        launched("launcher=slurm", "launcher.ssh_command=rsh")


@pytest.mark.filterwarnings("error")
def test_our_defaults_do_not_reach_another_hydra_program_in_the_process(tmp_path):
    launched()
    write(tmp_path, "config.yaml", {"defaults": [{"trainer": "default"}, {"algorithm": "auto"}]})
    write(tmp_path, "trainer/default.yaml", {"max_epochs": 3})
    write(tmp_path, "algorithm/auto.yaml", {"name": "theirs"})
    with initialize_config_dir(str(tmp_path), version_base="1.3"):
        assert compose("config") == {"trainer": {"max_epochs": 3}, "algorithm": {"name": "theirs"}}


def test_a_deleted_key_is_stored_with_its_default():
    assert launched("~learners", "~checkpoint").values == launched().values


@pytest.mark.parametrize(
    ("word", "said"),
    [
        ("+algorithm.auto_version=2", r"algorithm\.auto_version is not a setting"),
        ("~algorithm", "algorithm is missing"),
        ("syncer=3", "syncer is 3; allowed: a mapping"),
        ("checkpoint=3", "checkpoint is 3; allowed: a mapping of every_s"),
        ("+checkpoint.kep=3", r"Did you mean checkpoint\.keep"),
        ("timeouts.lease=inf", "allowed: seconds > 0 and finite"),
    ],
)
def test_a_wrong_shape_is_refused(word, said):
    with pytest.raises(ValueError, match=said):
        launched(word)
