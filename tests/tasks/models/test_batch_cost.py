"""What a plan counts of a batch without values, beside what a real batch takes."""

import pytest

from dd_lightning.tasks.models.cost import count_batch
from dd_lightning.tasks.models.speed import FlopCounter
from tests.small_models import SMALL, batch_for, small, trainer

pytestmark = pytest.mark.unit


def counted(module, rows=8, length=64):
    module.configure_shapes()
    return count_batch(module, {"batch_size": rows, "sequence_length": length})


@pytest.mark.parametrize("task", SMALL)
def test_the_operations_are_those_of_a_real_batch(task):
    real = small(task)
    real.configure_model()
    real.trainer, batch = trainer(), batch_for(real)
    with FlopCounter() as counter:
        real.loss(batch)
    cost = counted(small(task), *batch.get("input_ids", batch.get("labels")).shape)
    assert cost.flops == pytest.approx(counter.total + counter.backward, rel=0.05)
    assert cost.tokens >= real.count_tokens(batch) and cost.activation_bytes > 0


def test_lora_saves_a_third_of_the_operations_and_checkpointing_most_activations(tmp_path):
    small("causal_lm", config={"num_hidden_layers": 4}).config.save_pretrained(tmp_path)
    base = {"model": str(tmp_path), "tokenizer": "bytes", "pretrained": True, "config": {}}
    whole, lora, recomputed = (
        counted(small("causal_lm", **base, **more))
        for more in ({}, {"lora": {"r": 1}}, {"activation_checkpointing": True})
    )
    assert 0.6 < lora.flops / whole.flops < 0.8 and whole.recomputed_flops == 0
    assert recomputed.recomputed_flops == pytest.approx(whole.flops / 3, rel=0.01)
    assert recomputed.activation_bytes < whole.activation_bytes / 5
