"""A pattern on the syncer's command line that YAML would read as something else."""

import shlex

import pytest

from dd_lightning.syncer.settings import _read_settings

pytestmark = pytest.mark.unit


def test_the_refusal_shows_quotes_that_work():
    with pytest.raises(ValueError, match="not valid YAML") as caught:
        _read_settings(None, ["algorithm.local_tensors=[qk]_norm"])
    example = str(caught.value).rpartition(" as ")[2].rstrip(".")
    typed = example.replace("KEY", "algorithm.local_tensors").replace("TEXT", "[qk]_norm")
    assert _read_settings(None, shlex.split(typed)) == {"algorithm": {"local_tensors": "[qk]_norm"}}
