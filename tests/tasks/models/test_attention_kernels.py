"""Each attention kernel keeps documents apart, and one that cannot be used is refused."""

import itertools

import pytest
import torch
import torch.nn.functional as F

from dd_lightning.errors import SettingError
from dd_lightning.tasks.models.attention import use_kernel
from tests.small_models import batch_for, fit, small

pytestmark = [
    pytest.mark.unit,
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`"),
]


def flash(module, q, k, v, mask, cu_seq_lens_q, max_length_q, **_):
    """Attend within the bounds of a flattened batch, as FlashAttention does."""
    assert mask is None and cu_seq_lens_q.diff().max() <= max_length_q
    flat = [one.transpose(0, 1).flatten(1, 2) for one in (q, k, v)]
    parts = [
        F.scaled_dot_product_attention(*(one[:, first:after] for one in flat), is_causal=True)
        for first, after in itertools.pairwise(cu_seq_lens_q)
    ]
    return torch.cat(parts, 1).transpose(0, 1).unflatten(0, (len(q), -1)), None


def test_the_chosen_kernel_trains_and_all_keep_documents_apart(monkeypatch):
    from transformers import AttentionInterface

    module = small("causal_lm", document_masks=True, attention="eager")
    fit(module, 1)
    assert module.model.config._attn_implementation == "eager"
    batch = batch_for(module)
    batch["input_ids"][range(8), range(3, 11)] = module.tokenizer.eos_token_id
    expected = module.loss(batch)
    monkeypatch.setitem(AttentionInterface._global_mapping, "flash_attention_2", flash)
    for name in ("sdpa", "flash_attention_2"):
        module.model.config._attn_implementation = name
        torch.testing.assert_close(module.loss(batch), expected)


def test_a_choice_that_would_have_no_effect_is_refused():
    with pytest.raises(SettingError, match="allowed: null, sdpa"):
        small("causal_lm", attention="flash")
    with pytest.raises(SettingError, match=r"task\.module\.attention=eager"):
        small("causal_lm", config={"_attn_implementation": "eager"})
    with pytest.raises(SettingError, match="not one of transformers"):
        use_kernel("sdpa", torch.nn.Linear(1, 1))


def test_flex_attention_trains_after_a_counted_step_with_the_same_flops(monkeypatch):
    from transformers import AttentionInterface, AttentionMaskInterface

    def flex(*arguments, **options):  # a CPU has no backward pass for the real one
        steps.add(module.global_step)
        return AttentionInterface._global_mapping["sdpa"](*arguments, **options)

    masks = AttentionMaskInterface._global_mapping
    monkeypatch.setitem(masks, "flex_attention", masks["sdpa"])
    monkeypatch.setitem(AttentionInterface._global_mapping, "flex_attention", flex)
    steps, flops = set(), []
    for name in ("sdpa", "flex_attention"):
        module = small("causal_lm", attention=name, peak_tflops=989)
        fit(module, 3)
        flops.append(module._speed._batch_flops)
    assert steps == {1, 2}
    assert flops[0] == flops[1] > 0


def test_flash_attention_comes_from_the_hub_only_on_request(monkeypatch):
    module = small("causal_lm")
    module.configure_model()

    def switch(name):
        module.model.config._attn_implementation = name

    monkeypatch.setattr(module.model, "set_attn_implementation", switch)
    monkeypatch.setattr("transformers.utils.is_flash_attn_2_available", lambda: False)
    monkeypatch.delenv("USE_HUB_KERNELS", raising=False)
    with pytest.raises(SettingError, match="USE_HUB_KERNELS=1"):
        use_kernel("flash_attention_2", module.model)
    assert module.model.config._attn_implementation == "sdpa"
    monkeypatch.setenv("USE_HUB_KERNELS", "1")
    use_kernel("flash_attention_2", module.model)
    assert module.model.config._attn_implementation == "flash_attention_2"
