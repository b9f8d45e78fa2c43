"""CLIP and a VLM from published parts. The libraries alone must get our results from the export."""

import copy
import json

import open_clip
import pytest
import timm
import torch
import transformers
from peft import PeftModel
from PIL import Image

from dd_lightning.errors import SettingError
from dd_lightning.stored.settings import migrate_settings
from dd_lightning.tasks.models import hub
from tests.small_models import COLOURS, batch_for, fit, small

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`"),
]
WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *COLOURS]
SIZES = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
TEXT_MODELS = {  # open_clip lists only the first of them
    "bert": {"intermediate_size": 16},
    "mpnet": {"intermediate_size": 16},
    "distilbert": {"hidden_dim": 16},
    "t5": {"d_ff": 16, "d_kv": 8},
    "gpt2": {},
}
PICTURE = Image.new("RGB", (48, 40), "red")


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def publish_text(kind="bert"):
    tokenizer = transformers.BertTokenizer(vocab={word: at for at, word in enumerate(WORDS)})
    if kind == "gpt2":  # which has no padding token
        tokenizer = hub.load_tokenizer("bytes")
    fields = SIZES | TEXT_MODELS[kind] | {"vocab_size": len(tokenizer)}
    model = transformers.AutoModel.from_config(transformers.AutoConfig.for_model(kind, **fields))
    model.save_pretrained("text")
    tokenizer.save_pretrained("text")
    return model.eval()


def publish_image(kind="test_resnet"):
    model = timm.create_model(kind)
    timm.models._hub.save_for_hf(model, "image", safe_serialization=True)
    return model.eval()


def clip(**settings):
    towers = {"image_tower": "image", "text_tower": "text", "pretrained": True}
    module = small("clip", **{"config": {"vision_cfg": {"image_size": 32}}} | towers | settings)
    module.configure_model()
    return module


def changed_by_training(module):
    before = copy.deepcopy(module.model.state_dict())
    fit(module, 2)
    return {name for name, new in module.model.state_dict().items() if not new.equal(before[name])}


def assert_open_clip_agrees(module, folder):
    module.export_open_clip(folder)
    model, _, preprocess = open_clip.create_model_and_transforms(f"local-dir:{folder}")
    ids = open_clip.get_tokenizer(f"local-dir:{folder}")("red")
    pixels = module.image_transform(train=False)(PICTURE)[None]
    expected = module.eval()(pixels, module.encode_caption("red")[0][None])
    torch.testing.assert_close(model.eval()(preprocess(PICTURE)[None], ids), (*expected.values(),))


@pytest.mark.parametrize("kind", TEXT_MODELS)
def test_a_text_tower_embeds_as_published_and_open_clip_loads_it(kind, tmp_path, monkeypatch):
    published = publish_text(kind)
    module = clip(image_tower=None, lock="text", unlocked_groups=1).eval()
    ids = module.tokenizer.tokenizer("red", return_tensors="pt")["input_ids"]  # without padding
    encoder = published.encoder if kind == "t5" else published
    expected = module.model.text.proj(encoder(input_ids=ids).last_hidden_state.mean(1))
    torch.testing.assert_close(module.model.text(module.encode_caption("red")[0][None]), expected)

    changed = {name for name in changed_by_training(module.train()) if name.startswith("text.")}
    last_layer = {
        name for name in changed if any(f"{of}.1." in name for of in ("layer", "h", "block"))
    }
    assert last_layer and changed - last_layer == {"text.proj.weight"}
    (tmp_path / "elsewhere").mkdir()
    module.export_open_clip(tmp_path / "export")
    assert_open_clip_agrees(module, tmp_path / "export")
    monkeypatch.chdir("elsewhere")
    again = small("clip", model=str(tmp_path / "export"), pretrained=True, lock="text")
    again.configure_model()
    assert again.model.text.proj.weight.equal(module.model.text.proj.weight)


@pytest.mark.parametrize("kind", ["test_resnet", "test_vit", "mobilenetv3_small_050"])
def test_an_image_tower_embeds_as_published_and_open_clip_loads_it(kind, tmp_path):
    published = publish_image(kind)
    module = clip(text_tower=None, config={}).eval()
    settings = timm.data.resolve_model_data_config(published)
    pixels = timm.data.create_transform(**settings)(PICTURE)[None]
    torch.testing.assert_close(module.image_transform(train=False)(PICTURE)[None], pixels)
    trunk = module.model.visual.trunk
    features = published.forward_head(published.forward_features(pixels), pre_logits=True)
    torch.testing.assert_close(trunk(pixels), trunk.get_classifier()(features))
    assert_open_clip_agrees(module, tmp_path / "export")


@pytest.mark.parametrize("kind", ["test_resnet", "test_vit"])
def test_of_two_locked_towers_only_the_projections_are_trained(kind):
    publish_text()
    head = publish_image(kind).pretrained_cfg["classifier"]
    projections = {"text.proj.weight", f"visual.trunk.{head}.weight", f"visual.trunk.{head}.bias"}
    assert changed_by_training(clip(lock=["image", "text"])) == {"logit_scale", *projections}
    assert len(changed_by_training(clip(lock=["image", "text"], unlocked_groups=1))) > 4


@pytest.mark.parametrize("kind", ["bert", "gpt2"])
def test_a_text_tower_that_the_configuration_names_gets_its_own_tokenizer(kind, tmp_path):
    publish_text(kind)
    named = {"text_cfg": {"hf_model_name": "text"}}
    module = clip(image_tower=None, text_tower=None, config=named, pretrained_towers=["text"])
    own = transformers.AutoTokenizer.from_pretrained("text")("red")["input_ids"]
    assert module.encode_caption("red")[0][: len(own)].tolist() == own
    assert_open_clip_agrees(module, tmp_path / "export")


def test_a_stored_run_with_such_a_tower_keeps_the_ids_that_it_has_learned():
    publish_text()
    module = {"config": {"text_cfg": {"hf_model_name": "text"}}}
    stored = migrate_settings({"algorithm": {}, "task": {"module": module}})["task"]["module"]
    ids = small("clip", **stored).encode_caption("red")[0]
    assert ids.equal(small("clip").encode_caption("red")[0])


def test_both_heads_of_a_locked_distilled_tower_are_trained():
    config = {"vision_cfg": {"image_size": 32, "timm_model_kwargs": {"depth": 1, "img_size": 32}}}
    model = timm.create_model("deit_tiny_distilled_patch16_224", depth=1)
    timm.models._hub.save_for_hf(model, "image", model_args={"depth": 1}, safe_serialization=True)
    changed = changed_by_training(clip(text_tower=None, lock="image", config=config))
    assert {name for name in changed if name.startswith("visual.")} == {
        f"visual.trunk.{head}.{part}"
        for head in ("head", "head_dist")
        for part in ("weight", "bias")
    }


@pytest.mark.parametrize("kind", ["bert", "mpnet"])
def test_every_trained_weight_gets_a_gradient_as_ddp_needs(kind):
    publish_text(kind)
    publish_image()
    module = clip()
    module._contrast(module(*batch_for(module).values()), 0, 1).backward()
    assert all(weight.grad is not None for weight in module.parameters() if weight.requires_grad)


def test_a_checkpoints_image_tower_takes_a_published_text_tower(tmp_path):
    first = small("clip")
    first.configure_model()
    first.model.visual.proj.data.fill_(0.5)
    first.export_open_clip(tmp_path / "first")
    published = publish_text()
    model = clip(model="first", image_tower=None).model
    assert model.visual.proj.equal(first.model.visual.proj)
    assert model.text.transformer.get_input_embeddings().weight.equal(
        published.get_input_embeddings().weight
    )


def test_a_folder_with_only_a_configuration_takes_its_towers_weights(tmp_path):
    published = publish_text()
    transformers.AutoTokenizer.from_pretrained("text").save_pretrained("model")
    text = {"hf_model_name": "text", "hf_tokenizer_name": "text", "context_length": 8}
    image = {"layers": 1, "width": 64, "image_size": 32, "patch_size": 16}
    config = {"model_cfg": {"embed_dim": 16, "vision_cfg": image, "text_cfg": text}}
    (tmp_path / "model/open_clip_config.json").write_text(json.dumps(config))
    settings = {"model": "model", "image_tower": None, "text_tower": None}
    own = clip(**settings, pretrained_towers=["text"]).model.text.transformer
    assert own.get_input_embeddings().weight.equal(published.get_input_embeddings().weight)
    with pytest.raises(SettingError, match="its folder has no weights"):
        clip(**settings)


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"image_tower": "resnet81"}, "Did you mean .*resnet18"),
        ({"image_tower": "text"}, "no model of timm"),
        ({"text_tower": "image"}, "text_tower is 'image'"),
        ({"pretrained": False, "lock": "text"}, "that is pretrained"),
        ({"image_tower": None, "lock": "image"}, "that is pretrained"),
    ],
)
def test_towers_that_cannot_work_are_refused(settings, said):
    publish_text()
    publish_image()
    with pytest.raises(SettingError, match=said):
        clip(**settings)


def second_stage(tmp_path, **settings):
    first = small("vlm")
    first.configure_model()
    first.export_hf(tmp_path / "first")
    parts = {"vision": "first", "language": "first", "pretrained": True, "image_size": 32}
    module = small("vlm", **parts, part_lr={"language": "auto"}, **settings)
    module.configure_model()
    return module


@pytest.mark.filterwarnings("ignore:Model (has|with) `tie_word_embeddings=True`")
@pytest.mark.parametrize("targets", ["all-linear", ["q_proj", "embed_tokens"]])
def test_lora_trains_adapters_and_the_projector_and_transformers_loads_both(targets, tmp_path):
    module = second_stage(tmp_path, freeze=["vision"], lora={"r": 2, "target_modules": targets})
    changed = changed_by_training(module)
    adapters = {name for name in changed if "language_model" in name and ".lora_" in name}
    assert adapters and changed > adapters
    assert all("multi_modal_projector" in name for name in changed - adapters)
    rates = {group["lr"] for group in module.trainer.optimizers[0].param_groups if group["params"]}
    assert rates == {module.optimizer_config.lr}

    inputs = module.processor(PICTURE, "<image>red", return_tensors="pt")
    expected = module.eval()(**inputs).logits
    assert next(module.validation_examples(batch_for(module)))["expected"] == "red"
    module.export_hf(tmp_path / "second")
    load = transformers.AutoModelForImageTextToText.from_pretrained
    for model in (load("second"), PeftModel.from_pretrained(load("first"), "second/adapter")):
        torch.testing.assert_close(model(**inputs).logits, expected, atol=1e-4, rtol=0)


def test_lora_leaves_an_image_encoder_that_is_not_frozen_to_be_trained(tmp_path):
    module = second_stage(tmp_path, lora={"r": 2})
    assert any("vision_tower" in name for name in changed_by_training(module))
    assert module.example_forward({"batch_size": 2}) > 0
    module.export_hf(tmp_path / "second")
    assert not (tmp_path / "second/adapter").exists()  # It would lack the encoder's changes.


def test_lora_needs_a_pretrained_language_model():
    with pytest.raises(SettingError, match="not pretrained"):
        small("vlm", lora={"r": 2})
