"""Models and tokenizers other than the presets train as they are meant to, or are refused."""

from __future__ import annotations

import pytest
import torch

from dd_lightning.algorithm.structure import blocks_of, hidden_matrices
from dd_lightning.tasks.models import hub
from tests.small_models import batch_for, small
from tests.support.streamed_data import END, word_tokenizer

pytestmark = pytest.mark.unit
SIZES = {"vocab_size": 264, "hidden_size": 16, "num_hidden_layers": 1, "intermediate_size": 16}
SIZES |= {"num_attention_heads": 2, "num_key_value_heads": 2, "pad_token_id": None}
IDS = torch.arange(5, 17)[None]


@pytest.fixture
def saved(tmp_path):
    """Makes the folder of a small model of a type."""

    def make(kind, **fields):
        from transformers import AutoConfig, AutoModelForCausalLM

        torch.manual_seed(0)
        config = AutoConfig.for_model(kind, **SIZES | fields)
        AutoModelForCausalLM.from_config(config).save_pretrained(tmp_path / kind)
        hub.load_tokenizer("bytes").save_pretrained(tmp_path / kind)
        return str(tmp_path / kind)

    return make


def built(task="causal_lm", **settings):
    module = small(task, **settings)
    module.configure_model()
    return module.eval()


def logits_of(folder):
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(folder)(IDS).logits


def test_an_encoder_is_refused_whatever_its_head_unless_it_is_made_a_decoder(saved):
    folder = saved("bert")
    with pytest.raises(ValueError, match="allowed: a causal language model"):
        small("causal_lm", model=folder)
    module = built(model=folder, config={"is_decoder": True})
    torch.testing.assert_close(module(IDS).logits[:, :5], module(IDS[:, :5]).logits)
    small("causal_lm", model=saved("gpt_neox"))  # causal, though its is_decoder is false


@pytest.mark.parametrize("name", ["llama/new.json", "tokenizer.json"])
def test_the_file_of_a_tokenizer_is_read_whatever_lies_beside_it(saved, tmp_path, name):
    saved("llama")
    own = word_tokenizer(10)
    own.save(str(tmp_path / name))
    found = hub.load_tokenizer(str(tmp_path / name))
    assert found.get_vocab() == own.get_vocab() and found.eos_token_id == END


def test_a_nested_field_leaves_the_others_as_they_are():
    from transformers import Gemma3Config

    config = Gemma3Config(text_config=SIZES)
    text = hub.with_fields(config, "config", {"text_config": {"num_hidden_layers": 2}}).text_config
    assert (text.num_hidden_layers, text.hidden_size) == (2, 16)
    with pytest.raises(ValueError, match=r"config\.text_config\.depth is no field"):
        hub.with_fields(config, "config", {"text_config": {"depth": 2}})


def test_lists_with_an_entry_for_each_layer_follow_the_depth(saved):
    module = built(model=saved("smollm3"), config={"num_hidden_layers": 2})
    assert len(blocks_of(module.model)) == 2


@pytest.mark.parametrize(
    ("task", "config", "said"),
    [
        ("causal_lm", {"num_attention_heads": 2}, "num_key_value_heads"),
        ("clip", {"text_cfg": {"hf_tokenizer_name": "another"}}, "set text_tower=NAME"),
        ("clip", {"embed_dims": 8}, "Did you mean embed_dim"),
        ("clip", {"vision_cfg": {"layer": 1}}, "Did you mean layers"),
        ("clip", {"text_cfg": 1}, "text_cfg is 1; allowed"),
        ("clip", {"text_cfg": {"heads": 7}}, "config is .*Allowed"),
    ],
)
def test_fields_that_cannot_work_are_refused(task, config, said):
    with pytest.raises(ValueError, match=said):
        small(task, config=config)


def test_experts_train_where_transformers_has_a_coefficient_but_no_balancing_loss(saved):
    module = built(model=saved("llama4_text", num_local_experts=2, head_dim=8))
    assert module.loss(batch_for(module)).isfinite()


def test_muon_leaves_the_decay_rates_of_a_state_space_model_to_adamw(saved):
    network = built(model=saved("mamba")).model
    assert id(network.backbone.layers[0].mixer.A_log) not in map(id, hidden_matrices(network))


@pytest.mark.filterwarnings("ignore::UserWarning:peft")
@pytest.mark.parametrize("target", ["lm_head", "embed_tokens", "q_proj"])
def test_an_adapter_on_one_of_two_tied_layers_is_merged_into_that_one(saved, tmp_path, target):
    lora = {"target_modules": [target], "init_lora_weights": False}
    module = built(model=saved("llama", tie_word_embeddings=True), pretrained=True, lora=lora)
    expected = module(IDS).logits
    module.export_hf(tmp_path / "export")
    torch.testing.assert_close(logits_of(tmp_path / "export"), expected)
    assert module.model.config.tie_word_embeddings == (target == "q_proj")


@pytest.mark.parametrize("kind", ["opt", "bloom"])
def test_vlm_starts_as_its_language_model_whatever_that_calls_its_embeddings(saved, kind):
    folder = saved(kind)
    module = built("vlm", language=folder, pretrained=True)
    torch.testing.assert_close(module(IDS).logits, logits_of(folder))


@pytest.mark.parametrize(
    ("kind", "fields"), [("phi", {}), ("cohere", {}), ("granite", {"logits_scaling": 8.0})]
)
def test_vlm_refuses_a_pretrained_head_that_llava_would_change(saved, kind, fields):
    folder = saved(kind, **fields)
    with pytest.raises(ValueError, match="whose head has"):
        small("vlm", language=folder, pretrained=True)
    small("vlm", language=folder)


def test_clip_does_not_call_a_network_random_that_an_export_is_about_to_fill(caplog):
    built("clip")
    assert "initialized randomly" not in caplog.text


@pytest.mark.parametrize(
    ("kind", "fields"), [("mamba", {}), ("llama4_text", {"num_local_experts": 2, "head_dim": 8})]
)
def test_every_default_adapter_is_trained_and_exported(saved, tmp_path, kind, fields):
    module = built(model=saved(kind, **fields), pretrained=True, lora={"init_lora_weights": False})
    module.loss({"input_ids": IDS}).backward()
    assert all(one.grad is not None for one in module.parameters() if one.requires_grad)
    expected = module(IDS).logits
    module.export_hf(tmp_path / "export")
    torch.testing.assert_close(logits_of(tmp_path / "export"), expected)


@pytest.mark.parametrize(
    ("lora", "said"),
    [
        ({"alpha": 8}, "Did you mean lora_alpha"),
        ({"r": "many"}, "lora is .*Allowed"),
        ({"target_modules": ["q_proj"]}, "as target_modules in_proj"),
        ({"target_modules": ["dt_proj"]}, "dt_proj cannot use an adapter"),
    ],
)
def test_adapters_that_cannot_work_are_refused(saved, lora, said):
    with pytest.raises(ValueError, match=said):
        built(model=saved("mamba"), pretrained=True, lora=lora)


def test_vlm_refuses_experts_that_have_no_balancing_loss(saved):
    folder = saved("deepseek_v3", n_routed_experts=8, moe_intermediate_size=8)
    small("vlm", language=folder)  # its first layers are dense
    with pytest.raises(ValueError, match="allowed: a dense model"):
        small("vlm", language=folder, config={"first_k_dense_replace": 0})


def test_zero_shot_prompts_have_words_for_the_folders_of_imagenet():
    ids, words = ("n01440764", "n02084071", "sea_lion"), ("tench", "dog", "sea lion")
    torch.testing.assert_close(*(built("clip")._embed_classes(one) for one in (ids, words)))
