"""A run with several syncers is one run of a sweep."""

import pytest

from dd_lightning.records.tape import TAPE, runs_in

pytestmark = pytest.mark.unit


def test_only_the_first_syncers_folder_is_the_run(tmp_path):
    for name in ("a", "a/shard-1-of-12", "a/shard-10-of-12", "b/shard-0-of-2", "b/shard-1-of-2"):
        (tmp_path / name).mkdir(parents=True)
        (tmp_path / name / TAPE).touch()
    assert runs_in(tmp_path) == [tmp_path / "a", tmp_path / "b/shard-0-of-2"]
    assert runs_in(tmp_path / "b/shard-1-of-2") == [tmp_path / "b/shard-1-of-2"]
