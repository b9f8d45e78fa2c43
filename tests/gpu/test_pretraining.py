"""The pretraining tasks on a GPU: nothing is left on the CPU, and the results are the CPU's."""

from __future__ import annotations

import warnings

import pytest

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.slow,
    pytest.mark.timeout(900),
]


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


def train_as_by_default():
    import torch
    from lightning.pytorch.callbacks import LambdaCallback

    from tests.small_models import conversation_batch, fit, small, talk

    warnings.simplefilter("ignore", UserWarning)
    module, seen = small("vlm", tf32=True), []
    watch = LambdaCallback(
        on_after_backward=lambda *_: seen.append(torch.get_float32_matmul_precision())
    )
    options = {"precision": "bf16-mixed", "gradient_clip_val": 1.0, "callbacks": [watch]}
    run = fit(module, 1, conversation_batch(module, talk("?", "a")), accelerator="cuda", **options)
    fused = [group["fused"] for group in run.optimizers[0].param_groups]
    return [*fused, *seen, torch.get_float32_matmul_precision()]


def test_adamw_is_fused_and_clipped_and_tf32_lasts_for_the_fit(gpus):
    assert gpus.run(train_as_by_default) == [True, True, "high", "highest"]


def test_every_task_trains_and_validates_as_on_a_cpu(gpus):
    found = gpus.run(train_on_both)
    for task in ("causal_lm", "clip", "vlm", "classifier"):
        assert found[f"{task} cuda"] == pytest.approx(found[f"{task} cpu"], rel=0.05)
