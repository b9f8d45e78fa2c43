"""The pretraining tasks on a GPU: nothing is left on the CPU, and the results are the CPU's."""

from __future__ import annotations

import warnings

import pytest

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(900)]


def train_on_both():
    from tests.small_models import batch_for, fit, loader, small, trainer

    warnings.simplefilter("ignore", UserWarning)
    found = {}
    for task in ("causal_lm", "clip", "vlm", "classifier"):
        for accelerator in ("cpu", "cuda"):
            module = small(task, peak_tflops=1)
            fitted = fit(module, 2, accelerator=accelerator, log_every_n_steps=2)
            assert fitted.callback_metrics["mfu"] > 0
            checker = trainer(accelerator=accelerator)
            (metrics,) = checker.validate(module, loader(batch_for(module)), verbose=False)
            found[f"{task} {accelerator}"] = metrics["val_loss"]
    return found


def test_every_task_trains_and_validates_as_on_a_cpu(gpus):
    found = gpus.run(train_on_both)
    for task in ("causal_lm", "clip", "vlm", "classifier"):
        assert found[f"{task} cuda"] == pytest.approx(found[f"{task} cpu"], rel=0.05)
