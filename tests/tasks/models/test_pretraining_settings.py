"""Rates by part, document masks, precision, logged figures and recipes of the pretraining tasks."""

from __future__ import annotations

import pytest
import torch
from hydra import compose, initialize_config_module

from dd_lightning.errors import OutageError, SettingError
from dd_lightning.experiment.training.task_trainer import precision_here
from dd_lightning.tasks.models import hub
from dd_lightning.tasks.models.speed import FlopCounter, peak_flops
from tests.small_models import QUICK, batch_for, conversation_batch, fit, small, talk

pytestmark = [
    pytest.mark.unit,
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`"),
]


def built(task, **settings):
    module = small(task, **settings)
    module.configure_model()
    return module


def composed(*overrides):
    with initialize_config_module("dd_lightning.conf", version_base=None):
        return compose("config", list(overrides))


def option_of(module, option, word):
    """The values that the weights with `word` in their names are trained with."""
    chosen = {id(one) for name, one in module.named_parameters() if word in name}
    groups = module.configure_optimizers()["optimizer"].param_groups
    return [*{group[option] for group in groups if chosen & set(map(id, group["params"]))}]


@pytest.fixture(scope="module")
def pretrained(tmp_path_factory):
    built("causal_lm").export_hf(folder := tmp_path_factory.mktemp("language"))
    return str(folder)


@pytest.mark.parametrize("kind", ["adamw", "muon"])
def test_each_part_has_its_rate_and_a_pretrained_one_a_low_one(pretrained, kind):
    rates = dict(composed("task=vlm").task.module.part_lr) | {"projector": 0.01}
    settings = {"language": pretrained, "pretrained": True, "optimizer": QUICK | {"kind": kind}}
    module = built("vlm", part_lr=rates, **settings)
    for part, rate in {"vision": 3e-3, "projector": 0.01, "language": 5e-5}.items():
        assert option_of(module, "lr", part) == pytest.approx([rate])
    stored = built("vlm", **settings)  # a run of 0.2.0 has no part_lr, and these groups
    assert len(stored.configure_optimizers()["optimizer"].param_groups) == 2 + (kind == "muon")


@pytest.mark.parametrize("rates", [{"visoin": 1e-3}, {"vision": 0}, {"vision": "low"}, 1e-3])
def test_wrong_rates_are_refused(rates):
    with pytest.raises(SettingError, match="part_lr"):
        small("vlm", part_lr=rates)


def test_clip_spares_its_positions_the_decay():
    assert option_of(built("clip", decay_positions=False), "weight_decay", "positional") == [0]


def test_masked_documents_have_the_losses_of_separate_ones():
    module, documents = built("moe", document_masks=True), [[1, 2, 3, 256], [4, 5, 256], [6, 7]]
    ids = torch.tensor([[token for one in documents for token in one]])
    labels = ids.masked_fill((ids == 4) | (ids == 6), -100)
    apart = [module.measure({"input_ids": torch.tensor([one])})["val_loss"][0] for one in documents]
    packed, _ = module.measure({"input_ids": ids, "labels": labels})["val_loss"]
    torch.testing.assert_close(packed, sum(apart))


def test_masks_are_refused_for_a_model_that_ignores_them(tmp_path):
    from transformers import MambaConfig

    MambaConfig(hidden_size=16, num_hidden_layers=1).save_pretrained(tmp_path)
    with pytest.raises(SettingError, match="cannot keep documents apart"):
        built("causal_lm", model=str(tmp_path), tokenizer="bytes", document_masks=True)


def test_the_rate_and_the_norm_before_clipping_are_logged():
    module = built("causal_lm", optimizer=QUICK | {"warmup_steps": 3})
    gradients = torch.autograd.grad(module.loss(batch_for(module)), module.parameters())
    logged = fit(module, 1, log_every_n_steps=1, gradient_clip_val=1e-3).callback_metrics
    assert logged["lr"].item() == pytest.approx(1e-3)
    torch.testing.assert_close(logged["grad_norm"], torch.nn.utils.get_total_norm(gradients))


@pytest.mark.parametrize("trained", ["", "projector", "language"])
def test_the_flops_of_the_backward_pass_are_those_that_run(trained):
    module = built("vlm")
    module.model.set_attn_implementation("eager")  # fused attention recomputes
    for name, weight in module.named_parameters():
        weight.requires_grad_(trained in name)
    with FlopCounter() as forward:
        loss = module.loss(batch_for(module))
    with FlopCounter() as backward:
        loss.backward()
    assert forward.backward == backward.total > 0


def test_conversations_get_no_mfu():
    module = small("vlm", peak_tflops=1)
    logged = fit(module, 1, conversation_batch(module, talk("@", "a")), log_every_n_steps=1)
    assert {"mfu", "tokens_per_s"} & logged.callback_metrics.keys() == {"tokens_per_s"}


@pytest.mark.parametrize(
    ("name", "precision", "peak"),
    [
        ("L40S", "bf16-mixed", 362e12),
        ("L4", "16-mixed", 121e12),
        ("L4", "32-true", None),
        ("A100-SXM4-40GB MIG 1g.5gb", "bf16-mixed", None),
    ],
)
def test_the_peak_is_the_devices_own_or_none(monkeypatch, name, precision, peak):
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda _: f"NVIDIA {name}")
    assert peak_flops(torch.device("cuda"), precision) == peak


def test_experts_compute_in_the_precision_of_the_run(monkeypatch):
    seen, product = set(), torch._grouped_mm
    monkeypatch.setattr(
        torch, "_grouped_mm", lambda a, b, **more: seen.add(b.dtype) or product(a, b, **more)
    )
    module = small("moe")
    fit(module, 1, {"input_ids": torch.arange(8)[None]}, precision="bf16-mixed")
    assert seen == {torch.bfloat16}
    assert {one.grad.dtype for one in module.parameters()} == {torch.float32}


@pytest.mark.parametrize(
    ("overrides", "capability", "expected"),
    [
        (["task=vlm"], 8, "bf16-mixed"),
        (["task=vlm"], 7, "32-true"),
        (["task=text"], 8, "32-true"),
        (["task=vlm", "trainer.precision=32-true"], 8, "32-true"),
    ],
)
def test_pretraining_takes_bf16_where_the_gpu_has_it(monkeypatch, overrides, capability, expected):
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: (capability, 0))
    values = composed(*overrides)
    assert (precision_here(values, "cuda"), precision_here(values, "cpu")) == (expected, "32-true")


@pytest.mark.parametrize("asked", [False, True])
def test_kernels_come_from_the_hub_only_if_asked_for(pretrained, monkeypatch, asked):
    monkeypatch.delenv("USE_HUB_KERNELS", raising=False)
    if asked:
        monkeypatch.setenv("USE_HUB_KERNELS", "1")
    told = []
    switch = "transformers.PreTrainedModel.set_use_kernels"
    monkeypatch.setattr(switch, lambda self, value, *_: told.append(value))
    built("causal_lm", model=pretrained, pretrained=True)
    assert told == [asked]


def test_a_hub_that_is_away_is_no_wrong_setting():
    with pytest.raises(OutageError, match="does not answer"), hub.loading("model", "a/b", ""):
        raise OSError("could not connect") from ConnectionRefusedError()


@pytest.mark.parametrize("size", ["35m", "180m", "1300m"])
def test_a_ladders_weights_decay_over_the_length_of_its_run(size):
    values = composed(f"experiment=ladder_{size}")
    config = values.task.module.optimizer
    assert config.lr * config.weight_decay * values.trainer.max_steps == pytest.approx(1, abs=0.01)
