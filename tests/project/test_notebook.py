"""The notebook finds its wheel where Colab and Kaggle put uploads, or says what to do."""

import json
from pathlib import Path

import pytest

from tests.pages import DOCS

pytestmark = pytest.mark.unit
WHEEL = "dd_lightning-1.0.0-py3-none-any.whl"


def run_first_cell(root, monkeypatch):
    """Run it on a machine whose root folder is `root`, and return what it gives to pip."""
    cells = json.loads((DOCS / "check_a_gpu.ipynb").read_text())["cells"]
    *python, pip = next(cell["source"] for cell in cells if cell["cell_type"] == "code")
    (root / "working").mkdir(exist_ok=True)
    monkeypatch.chdir(root / "working")
    names = {}
    exec("".join(python).replace('"/kaggle', f'"{root}/kaggle'), names)
    return pip.format(**names).split('"')[1]


@pytest.mark.parametrize("folder", ["working", "kaggle/input/my wheel"])
def test_it_installs_the_upload(folder, tmp_path, monkeypatch):
    (tmp_path / folder).mkdir(parents=True)
    (tmp_path / folder / WHEEL).touch()
    requirement = run_first_cell(tmp_path, monkeypatch)
    assert Path(requirement).absolute() == tmp_path / folder / f"{WHEEL}[kit]"


def test_without_an_upload_it_asks_for_one(tmp_path, monkeypatch):
    with pytest.raises(FileNotFoundError, match="Upload the wheel"):
        run_first_cell(tmp_path, monkeypatch)
