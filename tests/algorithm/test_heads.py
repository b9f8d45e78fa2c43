"""Output heads are found by the model's structure, whatever their names."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

from dd_lightning.algorithm import MuonWithAdamW, head_names, muon
from dd_lightning.tasks.text.gpt import GPT
from dd_lightning.tasks.text.settings import GPTConfig

pytestmark = pytest.mark.unit
SIZES = {"hidden_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2}
TEXT = SIZES | {"vocab_size": 32, "intermediate_size": 32, "max_position_embeddings": 16}
GROUPED = TEXT | {"num_key_value_heads": 2}
T5 = {"vocab_size": 32, "d_model": 8, "d_ff": 32, "d_kv": 4, "num_layers": 2, "num_heads": 2}


def gpt(depth=2):
    """Its MLPs are as wide as its vocabulary is large."""
    config = GPTConfig(vocabulary=32, width=8, heads=2, depth=depth, tie_embeddings=False)
    return GPT(config)


@pytest.mark.parametrize("depth", [1, 2])
def test_attention_output_is_no_head(depth):
    assert head_names(gpt(depth)) == {"head.weight"}


def test_a_head_of_any_name_and_place():
    model = nn.Module()
    model.readout = nn.Linear(4, 50)
    model.tokens = nn.Embedding(50, 4)
    model.output = nn.Linear(4, 4)
    assert head_names(model) == {"readout.weight"}


def test_a_classifier_ends_in_its_head():
    def mlp():
        return nn.Sequential(nn.Linear(4, 4), nn.ReLU(), nn.Linear(4, 4))

    assert head_names(mlp()) == {"2.weight"}
    assert head_names(nn.Sequential(nn.Conv2d(1, 4, 3), mlp())) == {"1.2.weight"}
    assert head_names(nn.Sequential(mlp(), mlp())) == set()  # blocks, and no head
    assert head_names(nn.Linear(4, 4)) == set()


def test_names_are_canonical_and_weights_are_not_read():
    wrapped = nn.Module()
    with torch.device("meta"):
        wrapped._orig_mod = gpt()
    assert head_names(wrapped) == {"head.weight"}


def test_muon_trains_attention_output_and_leaves_the_head_to_adamw():
    model = gpt()
    matrices = set(muon(model).param_groups[0]["params"])
    assert model.blocks[0].attention.output.weight in matrices
    assert model.head.weight not in matrices


def test_muon_continues_a_checkpoint_whose_heads_were_found_by_name():
    def step(model, optimizer):
        model.zero_grad()
        model(torch.arange(8).view(2, 4)).square().mean().backward()
        optimizer.step()

    model = gpt()
    named = dict(model.named_parameters())
    by_name = ("embedding.weight", "output.weight", "head.weight")
    before = MuonWithAdamW(
        [p for name, p in named.items() if p.ndim == 2 and not name.endswith(by_name)],
        [
            {"params": [p for name, p in named.items() if name.endswith(by_name)]},
            {"params": [p for p in named.values() if p.ndim < 2], "weight_decay": 0.0},
        ],
    )
    step(model, before)
    other = copy.deepcopy(model)
    resumed = muon(other)
    resumed.load_state_dict(copy.deepcopy(before.state_dict()))
    step(model, before)
    step(other, resumed)
    torch.testing.assert_close(other.state_dict(), model.state_dict(), rtol=0, atol=0)


@pytest.mark.slow  # transformers takes long to import
@pytest.mark.parametrize(
    ("name", "sizes", "heads"),
    [
        ("LlamaForCausalLM", GROUPED, {"lm_head"}),
        ("LlamaModel", GROUPED, set()),
        ("LlamaForSequenceClassification", GROUPED, {"score"}),
        ("MixtralForCausalLM", GROUPED | {"num_local_experts": 4}, {"lm_head"}),
        ("MixtralModel", GROUPED | {"num_local_experts": 4}, set()),
        ("BertForMaskedLM", TEXT, {"cls.predictions.decoder"}),
        ("BertForSequenceClassification", TEXT, {"classifier"}),
        ("T5ForConditionalGeneration", T5, {"lm_head"}),
        ("T5EncoderModel", T5, set()),
        ("ViTForImageClassification", SIZES | {"intermediate_size": 32}, {"classifier"}),
    ],
)
def test_models_of_transformers(name, sizes, heads):
    kind = getattr(pytest.importorskip("transformers"), name)
    with torch.device("meta"):
        model = kind(kind.config_class(**sizes))
    assert head_names(model) == {f"{head}.weight" for head in heads}


@pytest.mark.slow
def test_models_of_the_tasks():
    from dd_lightning.tasks.text.moe_module import MoEModule
    from dd_lightning.tasks.vision import VisionModule

    assert head_names(VisionModule("vit")) == {"network.heads.head.weight"}
    assert head_names(VisionModule("resnet")) == {"network.fc.weight"}
    assert head_names(MoEModule()) == {"model.head.weight"}
