"""Whole runs with subclasses of the built-in extensions. One that does nothing learns nothing."""

import pkgutil

import pytest
import torch

from dd_lightning.algorithm.checks import CODECS
from dd_lightning.experiment.training.trained import load_trained, untrained
from dd_lightning.lab.api import launch
from dd_lightning.records import read_tape
from tests.experiment.training.test_task_habits import configured, without_figures  # noqa: F401

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
BUILT_IN_CODECS = sorted(
    {pkgutil.resolve_name(path) for path in CODECS.values()}, key=lambda codec: codec.name
)


def run_with(subclass, setting, monkeypatch, **arguments):
    monkeypatch.setitem(globals(), "Subclass", subclass)
    config = configured("trainer.max_steps=12 algorithm.sync_every=2 algorithm.fragments=2")
    config.algorithm[setting] = {"_target_": f"{__name__}.Subclass", **arguments}
    return launch(config, "run")


def has_moved(run):
    trained = load_trained(run)
    initial = untrained(trained.values, run).module
    pairs = zip(trained.module.parameters(), initial.parameters(), strict=True)
    return not all(torch.allclose(new, old, atol=1e-6) for new, old in pairs)


@pytest.mark.parametrize("base", BUILT_IN_CODECS)
def test_a_codecs_own_encode_and_decode_are_used(base, monkeypatch):
    class Reversed(base):
        """Only both overrides together give the tensor back."""

        calls = 0

        def encode(self, tensor):
            Reversed.calls += 1
            return bytes(super().encode(tensor))[::-1]

        def decode(self, buffer, shape, dtype):
            return super().decode(bytes(buffer)[::-1], shape, dtype)

    run = run_with(Reversed, "codec", monkeypatch)
    rows = list(read_tape(run / "tape.jsonl"))
    first, *_, last = (row["loss"] for row in rows if row["event"] == "evaluation")
    assert Reversed.calls >= 12
    assert last < first
    assert not [row for row in rows if row["event"] == "refused"]


@pytest.mark.parametrize("base", [codec for codec in BUILT_IN_CODECS if codec.encodes == "delta"])
def test_a_codec_that_sends_zeros_leaves_the_model_as_it_was(base, monkeypatch):
    class Silent(base):
        def encode(self, tensor):
            return super().encode(torch.zeros_like(tensor))

    assert not has_moved(run_with(Silent, "codec", monkeypatch))


@pytest.mark.parametrize("base", [torch.optim.SGD, torch.optim.Adam])
def test_an_outer_optimizers_own_step_is_used(base, monkeypatch):
    class Idle(base):
        def step(self, closure=None):
            return None

    assert not has_moved(run_with(Idle, "outer", monkeypatch, lr=1.0))


def test_a_fragmenters_own_call_is_used(monkeypatch):
    class BiasApart:
        def __call__(self, sizes, fragments):
            return [["net.1.bias"], sorted(sizes.keys() - {"net.1.bias"})]

    rows = read_tape(run_with(BiasApart, "fragmentation", monkeypatch) / "tape.jsonl")
    assert [sorted(row["elements"]) for row in rows if row["event"] == "layout"] == [[1, 12]]
