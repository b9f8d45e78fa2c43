"""Scripts that follow the manual yield the samples, rates and files that they must."""

import json
import subprocess
import sys

import pytest

from tests.compatibility import run_frozen
from tests.compatibility.run_frozen import FROZEN, NAMES

LAUNCHED = [one for one in NAMES if "IS_LAUNCHED" in (FROZEN / f"{one}.py").read_text()]
FORKED = [one for one in NAMES if one not in LAUNCHED]
REWRITTEN = [
    *("own_batch_sampler", "own_batch_sampler+print"),
    *("seeded_sampler", "seeded_sampler+print", "seeded_sampler+renamed"),
    *("parts_by_id", "parts_by_id+print", "parts_by_id+renamed"),
    *("webdataset_own_splitter", "webdataset_own_splitter+library_splitter"),
    *("webdataset_own_splitter+wrapped_splitter", "webdataset_as_under_ddp+print"),
    *("prepare_rewrites+print_in_hook", "prepare_then_numpy_split+print_in_hook"),
    *("prepare_then_numpy_split+later", "cosine_by_epochs+later", "late_phase+helper"),
]


@pytest.mark.integration
@pytest.mark.patient
@pytest.mark.timeout(1900)
@pytest.mark.parametrize(
    "names",
    [FORKED, *(pytest.param(names, marks=pytest.mark.slow) for names in (LAUNCHED, REWRITTEN))],
    ids=["forked", "launched", "rewritten"],
)
def test_each_script_yields_what_it_must(names):
    command = [sys.executable, run_frozen.__file__, *names]
    done = subprocess.run(command, capture_output=True, text=True, timeout=1800)
    rows = [json.loads(line) for line in done.stdout.splitlines()]
    assert rows == [{"script": name, "fault": ""} for name in names], done.stdout + done.stderr
