"""Each tutorial works as printed, in an empty folder and with the installed wheel."""

import os
import re
import subprocess
import sysconfig
import venv
import zipfile
from pathlib import Path

import pytest

from tests.integration.test_launch_wheel import build_wheel
from tests.pages import DOCS
from tests.startup import quick_imports
from tests.support.tutorial import follow, missing_lines

pytestmark = [pytest.mark.integration, pytest.mark.timeout(850)]
TUTORIALS = DOCS / "tutorials"
# On a busy machine, a run in real time rightly warns of late and silent learners. These warnings
# are about the script or the settings instead, so no load excuses them.
ABOUT_THE_SCRIPT = re.compile("has no effect|same batches|own_order")


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    """A virtual environment that holds the wheel, and borrows all other packages from this one."""
    folder = tmp_path_factory.mktemp("installed")
    venv.create(folder / "venv", symlinks=True)
    python = folder / "venv/bin/python"
    (packages,) = folder.glob("venv/lib/python*/site-packages")
    with zipfile.ZipFile(build_wheel(folder)) as wheel:
        wheel.extractall(packages)
    (packages / "borrowed.pth").write_text(
        f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n"
        f"{Path(quick_imports.__file__).parent}\n"
    )
    command = python.with_name("dd-lightning")
    script = Path(sysconfig.get_path("scripts"), command.name).read_text()
    command.write_text(f"#!{python}\n{script}")
    command.chmod(0o755)

    changes_output = ("DD_", "PYTHONPATH", "COLUMNS", "LINES", "TTY_", "FORCE_COLOR", "HYDRA_")
    variables = {key: os.environ[key] for key in os.environ if not key.startswith(changes_output)}
    variables |= {
        "PATH": f"{python.parent}{os.pathsep}{os.environ['PATH']}",
        "TERM": "xterm",
        "PYTHONUTF8": "1",
        "PYTHONDONTWRITEBYTECODE": "",
        "CUDA_VISIBLE_DEVICES": "",
        "HF_HUB_OFFLINE": "1",
    }
    ask = [python, "-c", "import dd_lightning.conf as conf; print(conf.__file__)"]
    assert str(packages) in subprocess.check_output(ask, env=variables, cwd=folder, text=True)
    return variables


@pytest.fixture
def outputs_of(environment, tmp_path):
    def outputs_of(name):
        folder = tmp_path / "tutorial"
        folder.mkdir()
        outputs = follow(TUTORIALS / f"{name}.md", folder, environment)
        for number, output in enumerate(outputs.values()):  # for whoever updates the page
            (tmp_path / f"output-{number}.txt").write_text(output)
        return outputs

    return outputs_of


def warnings_in(outputs):
    """Return the warnings of the commands without a planned fault, each joined into one line."""
    text = "".join(output for command, output in outputs.items() if "--chaos" not in command)
    return re.findall(r"(?m)^warning: .*", text.replace("\n  ", " "))


@pytest.mark.patient
def test_first_run(outputs_of):
    outputs = outputs_of("first_run")
    assert not list(filter(ABOUT_THE_SCRIPT.search, warnings_in(outputs)))
    before, after = map(float, re.findall(r"training: (\S+)", outputs["python check.py"]))
    assert after < before / 3
    (exported,) = [output for command, output in outputs.items() if " export " in command]
    assert "GPU available" not in exported


@pytest.mark.slow
@pytest.mark.patient
def test_two_regions(outputs_of):
    assert not list(filter(ABOUT_THE_SCRIPT.search, warnings_in(outputs_of("two_regions"))))


@pytest.mark.virtual
@pytest.mark.aim
def test_sweep(outputs_of):
    assert not warnings_in(outputs_of("sweep"))


@pytest.mark.virtual
def test_vision_language(outputs_of):
    assert not warnings_in(outputs_of("vision_language"))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["first_run", "two_regions"])
def test_on_a_quiet_machine_a_healthy_run_has_no_warning_at_all(name, outputs_of):
    assert not warnings_in(outputs_of(name))


@pytest.mark.virtual
def test_every_tutorial_has_its_test():
    assert {f"test_{page.stem}" for page in TUTORIALS.glob("*.md")} <= globals().keys()


@pytest.mark.virtual
def test_numbers_may_differ_but_words_may_not():
    shown = "step 7 of 800 ━╸━  1%  20 s left\n...\nfinished: run"
    printed = "step 1,200 of 2,000 ━━━ 60% 3 min left\nfailed: run"
    assert missing_lines(shown, printed) == ["finished: run"]


@pytest.mark.virtual
@pytest.mark.parametrize("command", ["echo goodbye", "echo hello; false"])
def test_a_wrong_page_fails(command, tmp_path):
    page = tmp_path / "page.md"
    page.write_text(f"```bash\n{command}\n```\n\n```text\nhello\n```\n")
    with pytest.raises(AssertionError, match="echo"):
        follow(page, tmp_path, os.environ)


@pytest.mark.virtual
def test_a_command_may_close_its_terminal_before_it_exits(tmp_path):
    command = "echo hello; exec <&- >&- 2>&-; sleep 0.2"
    page = tmp_path / "page.md"
    page.write_text(f"```bash\n{command}\n```\n")
    assert follow(page, tmp_path, os.environ)[command].endswith("hello\n")
