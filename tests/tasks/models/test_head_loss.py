"""The chunked head and loss equal the plain ones."""

from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F

from dd_lightning.tasks.models import head_loss

pytestmark = pytest.mark.unit
SIZES = {"vocab_size": 50, "hidden_size": 8, "num_hidden_layers": 1, "intermediate_size": 8}
SIZES |= {"num_attention_heads": 2, "num_key_value_heads": 2, "pad_token_id": None}
IDS = torch.arange(36).view(2, 18)
LABELS = IDS.masked_fill(IDS % 5 == 0, -100)


@pytest.fixture(autouse=True)
def several_chunks(monkeypatch):
    monkeypatch.setattr(head_loss, "CHUNK_LOGITS", 1)


def network_of(kind, **fields):
    from transformers import AutoConfig, AutoModelForCausalLM

    torch.manual_seed(0)
    config = AutoConfig.for_model(kind, initializer_range=0.5, **SIZES | fields)
    return AutoModelForCausalLM.from_config(config).eval()


def assert_as_plain(network, sparse=False, tolerance=1e-5):
    logits = network(input_ids=IDS).logits.float()
    targets = F.pad(LABELS[:, 1:], (0, 1), value=-100)
    z = logits.logsumexp(-1).square()
    plain = F.cross_entropy(logits.mT, targets) + 0.1 * (z[targets >= 0] if sparse else z).mean()
    total, count, _ = head_loss.HeadLoss()(network, LABELS, 0.1, sparse, input_ids=IDS)
    assert (total / count).item() == pytest.approx(plain.item(), rel=tolerance)
    ours, theirs = (
        torch.cat([one.flatten() for one in torch.autograd.grad(loss, network.parameters())])
        for loss in (total / count, plain)
    )
    assert (ours - theirs).norm() < tolerance * theirs.norm()


@pytest.mark.parametrize("sparse", [False, True])
@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        ("llama", {"tie_word_embeddings": True}),
        ("phi", {}),  # a bias
        ("cohere", {}),
        ("granite", {"logits_scaling": 8.0}),
        ("gemma2", {"final_logit_softcapping": 2.0, "head_dim": 4}),
    ],
)
def test_loss_and_gradients_are_the_plain_ones(kind, fields, sparse, caplog):
    assert_as_plain(network_of(kind, **fields), sparse)
    assert "whole logits" not in caplog.text


def test_so_they_are_under_autocast():
    with torch.autocast("cpu", torch.bfloat16, cache_enabled=False):
        assert_as_plain(network_of("phi"), tolerance=0.02)


@pytest.mark.parametrize("sparse", [False, True])
def test_logits_that_are_not_as_configured_are_taken_whole_with_a_warning(sparse, caplog):
    assert_as_plain(network_of("llama", logit_scale=3.0), sparse)  # which Llama ignores
    assert "whole logits" in caplog.text


def test_no_logits_are_kept_for_the_backward_pass():
    network, kept = network_of("llama", vocab_size=1000), []
    with torch.autograd.graph.saved_tensors_hooks(lambda one: kept.append(one.numel()), id):
        head_loss.HeadLoss()(network, IDS, input_ids=IDS)
    assert max(kept) == network.lm_head.weight.numel()
