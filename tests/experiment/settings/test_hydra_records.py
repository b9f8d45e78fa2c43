"""A launch overwrites Hydra's records only if they are its own."""

import pytest

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.hydra_files import check_hydra_records

pytestmark = pytest.mark.unit


@pytest.mark.parametrize("name", [".hydra/hydra.yaml", "multirun.yaml"])
def test_another_programs_record_is_refused_but_not_that_of_a_killed_launch(tmp_path, name):
    record = tmp_path / name
    record.parent.mkdir(exist_ok=True)
    record.touch()
    check_hydra_records(tmp_path)
    record.write_text("hydra:\n  job:\n    name: train\n")
    with pytest.raises(SettingError, match="records of another program"):
        check_hydra_records(tmp_path)
