"""The four pretraining tasks learn, measure what they say, and export what their libraries load."""

from __future__ import annotations

import importlib.util
import math

import pytest
import torch
from lightning.pytorch.loggers import CSVLogger
from PIL import Image

from dd_lightning.algorithm import MuonWithAdamW
from dd_lightning.algorithm.structure import blocks_of, hidden_matrices
from dd_lightning.tasks.models import blocks, hub
from dd_lightning.tasks.models.retrieval import recalls
from dd_lightning.tasks.models.settings import check_module
from dd_lightning.tasks.models.speed import FlopCounter, Speedometer
from dd_lightning.tasks.optimizer import OptimizerConfig
from tests.small_models import (
    COLOURS,
    QUICK,
    SMALL,
    batch_for,
    fit,
    loader,
    small,
    trainer,
    validate,
)

pytestmark = [
    pytest.mark.unit,
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`"),
]


def slow(*cases):
    return [pytest.param(case, marks=pytest.mark.slow) for case in cases]


def losses(module, steps, **options):
    """The training loss of each step on one batch."""
    found, loss = [], module.loss
    module.loss = lambda batch: found.append(loss(batch)) or found[-1]
    fit(module, steps, **options)
    return [one.item() for one in found]


@pytest.mark.parametrize("kind", [*slow("adamw"), "muon"])
@pytest.mark.parametrize("task", SMALL)
def test_every_task_learns_and_every_trained_weight_gets_a_gradient(task, kind):
    module = small(task, optimizer=QUICK | {"kind": kind})
    found = losses(module, 6)
    assert found[-1] < 0.9 * found[0]
    assert all(one.grad is not None for one in module.parameters() if one.requires_grad)


@pytest.mark.parametrize("task", ["moe", *slow("clip", "vlm", "classifier")])
def test_activation_checkpointing_recomputes_and_changes_no_loss_or_name(task):
    plain, saving = small(task), small(task, activation_checkpointing=True)
    torch.manual_seed(0)
    expected = losses(plain, 2)
    torch.manual_seed(0)
    saving.configure_model()
    calls = []
    block = blocks_of(saving.model)[0]
    forward = block.forward
    block.forward = lambda *args, **kwargs: calls.append(1) or forward(*args, **kwargs)
    assert losses(saving, 2) == pytest.approx(expected, rel=1e-5)
    assert len(calls) == 4
    assert saving.state_dict().keys() == plain.state_dict().keys()


@pytest.mark.slow  # most CPUs emulate bf16
@pytest.mark.parametrize("precision", ["bf16-mixed", "bf16-true"])
@pytest.mark.parametrize("task", SMALL)
def test_bf16_learns(task, precision):
    found = losses(small(task), 6, precision=precision)
    assert found[-1] < 0.9 * found[0]


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor")  # torch hides it itself
@pytest.mark.parametrize(
    ("task", "recomputes", "graphs", "backend"),
    [("causal_lm", True, 1, None), ("clip", False, 2, "aot_eager"), ("vlm", True, 3, "aot_eager")],
)
def test_compiled_blocks_give_the_same_losses_and_share_their_code(
    task, recomputes, graphs, backend
):
    """One graph for each kind of block. The image encoder of `vlm` needs a second one to recompute,
    when transformers does not collect its hidden states."""
    expected = losses(small(task), 3)
    torch._dynamo.reset()
    torch._dynamo.utils.counters.clear()
    module = small(task, compile=True, activation_checkpointing=recomputes, peak_tflops=1)
    with torch.compiler.set_stance(force_backend=backend):  # generating C++ takes a minute a task
        assert losses(module, 3) == pytest.approx(expected, rel=1e-3)
    assert torch._dynamo.utils.counters["stats"]["unique_graphs"] == graphs


def test_muon_takes_the_hidden_matrices_and_the_experts_but_no_embedding_or_head():
    module = small("moe")
    module.configure_model()
    taken = set(map(id, hidden_matrices(module.model)))
    left = {name for name, one in module.model.named_parameters() if id(one) not in taken}
    assert {name for name in left if "norm" not in name} == {"model.embed_tokens.weight"}


@pytest.mark.parametrize("shape", [(3, 8, 6), (8, 2, 3, 3)])
def test_muon_steps_stacked_experts_and_kernels_as_their_matrices(shape):
    def matrices(tensor):
        return list(tensor.detach()) if len(shape) == 3 else [tensor.detach().flatten(1)]

    torch.manual_seed(0)
    whole = torch.nn.Parameter(torch.randn(shape))
    whole.grad = torch.randn(shape)
    parts = [torch.nn.Parameter(one.clone()) for one in matrices(whole)]
    for part, gradient in zip(parts, matrices(whole.grad), strict=True):
        part.grad = gradient.clone()
    for weights in ([whole], parts):
        MuonWithAdamW(weights, [torch.nn.Parameter(torch.zeros(1))]).step()
    torch.testing.assert_close(matrices(whole), [part.detach() for part in parts])


def test_a_dense_model_of_a_family_with_experts_has_no_balancing_loss(tmp_path):
    from transformers import GraniteMoeHybridConfig

    sizes = {"hidden_size": 32, "num_attention_heads": 4, "shared_intermediate_size": 32}
    layers = {"num_hidden_layers": 1, "layer_types": ["attention"], "mamba_n_heads": 4}
    GraniteMoeHybridConfig(num_local_experts=0, **sizes, **layers).save_pretrained(tmp_path)
    module = small("causal_lm", model=str(tmp_path), tokenizer="bytes")
    expected = validate(module)["val_loss"]
    assert losses(module, 1) == pytest.approx([expected])


def test_warmup_stable_decay():
    config = OptimizerConfig(schedule="wsd", warmup_steps=2, decay_share=0.4, final_ratio=0.2)
    factors = [config.factor(step, 10) for step in range(12)]
    assert factors == pytest.approx([0.5, 1, 1, 1, 1, 1, 1, 0.8, 0.6, 0.4, 0.2, 0.2])


# --- Speed ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("task", ["causal_lm", "moe"])
def test_counted_flops_are_those_of_the_active_weights_and_the_attention(task):
    module = small(task)
    module.configure_model()
    ids = batch_for(module)["input_ids"]
    with FlopCounter() as counter:
        module(input_ids=ids)
    active = sum(
        one.numel() * (0.5 if "experts" in name else 1)
        for name, one in module.named_parameters()
        if one.ndim > 1
    )
    layers, width = 2, 64
    expected = ids.numel() * (2 * active + 4 * layers * width * ids.shape[1])
    assert counter.total == pytest.approx(expected, rel=1e-3)


def test_rates_by_a_known_clock():
    times = iter([0.0, 2.0, 2.0])
    speed = Speedometer(peak=1000.0, trained_share=1.0, clock=lambda: next(times))
    for _ in range(2):
        with speed.forward(tokens=50):
            torch.ones(2, 5) @ torch.ones(5, 5)  # 100 FLOPs
        speed.end_batch()
    assert speed.report(ranks=4) == {"tokens_per_s": 200.0, "mfu": 0.3}


def test_rates_reach_the_logger_with_every_logged_step(tmp_path):
    logger = CSVLogger(tmp_path)
    options = {"logger": logger, "log_every_n_steps": 2, "accumulate_grad_batches": 2}
    module = small("causal_lm", peak_tflops=1)
    trainer(max_steps=4, **options).fit(module, loader(*[batch_for(module)] * 8))
    head, *rows = (tmp_path / "lightning_logs/version_0/metrics.csv").read_text().split()
    rows = [dict(zip(head.split(","), row.split(","), strict=True)) for row in rows]
    assert [row["step"] for row in rows] == ["1", "3"]
    assert all(float(row[name]) > 0 for row in rows for name in ("tokens_per_s", "mfu"))


# --- Validation -----------------------------------------------------------------------------------


def test_validation_loss_is_the_mean_over_tokens_as_transformers_computes_it():
    module = small("causal_lm")
    fit(module, 3)
    ids = batch_for(module)["input_ids"]
    labels = ids.clone()
    labels[5:, 4:] = -100
    parts = [{"input_ids": ids[rows], "labels": labels[rows]} for rows in (slice(5), slice(5, 8))]
    expected = module.model(input_ids=ids, labels=labels).loss.item()
    assert validate(module, *parts) == pytest.approx(
        {"val_loss": expected, "perplexity": math.exp(expected)}, rel=1e-5
    )


def test_balancing_and_z_loss_are_trained_on_but_not_validated():
    module = small("moe", z_loss=0.1)
    module.configure_model()
    batch = batch_for(module)
    ids = batch["input_ids"]
    theirs = module.model(input_ids=ids, labels=ids, output_router_logits=True)
    z = theirs.logits.logsumexp(-1).square().mean()
    assert module.loss(batch).item() == pytest.approx((theirs.loss + 0.1 * z).item())
    assert validate(module)["val_loss"] == pytest.approx(
        (theirs.loss - 0.01 * theirs.aux_loss).item()
    )


def test_recall_counts_an_image_once_and_any_of_its_captions():
    images = torch.eye(3)[[0, 0, 1, 2]]  # the first has two captions
    texts = torch.tensor([[0.9, 0, 0], [0, 0.5, 0], [0, 0.8, 0], [0, 0, 0.7]])
    found = recalls(images, texts, torch.tensor([7, 7, 8, 9]), torch.arange(4))
    assert (found["image_to_text_r1"], found["text_to_image_r1"]) == (1.0, 0.75)
    assert found["text_to_image_r5"] == 1.0


@pytest.mark.parametrize("value", [1.0, math.nan])
def test_a_collapsed_model_retrieves_nothing(value):
    same = torch.full((20, 4), value)
    assert set(recalls(same, same, torch.arange(20), torch.arange(20)).values()) == {0.0}


def test_clip_retrieves_and_classifies_by_names_what_it_has_learned(monkeypatch):
    import open_clip

    monkeypatch.setattr(open_clip, "SIMPLE_IMAGENET_TEMPLATES", ["{}"])
    module = small("clip", optimizer=QUICK | {"lr": 1e-3})
    pairs = batch_for(module)
    fit(module, 20)
    classes = {"pixel_values": pairs["pixel_values"], "labels": torch.arange(8).flip(0)}
    loaders = [loader(pairs), loader(classes | {"class_names": COLOURS[::-1]})]
    found = trainer().validate(module, loaders, verbose=False)[0]
    assert found["image_to_text_r1"] == found["text_to_image_r1"] == 1.0
    assert found["zero_shot_accuracy"] == 1.0


@pytest.mark.parametrize(("task", "fits"), [("clip", "red " * 14), ("vlm", "x" * 7)])
def test_a_caption_is_cut_only_past_the_length(task, fits):
    encode = small(task).encode_caption
    (short, _), (full, is_cut), (long, long_is_cut) = map(encode, ("x", fits, fits + "x"))
    assert (is_cut, long_is_cut) == (False, True)
    assert short.shape == full.shape == long.shape


def test_vlm_trains_on_captions_and_plain_text_by_their_tokens():
    module = small("vlm")
    module.configure_model()
    batch, text = batch_for(module), torch.arange(40).view(2, 20)
    captions = sum(len(one) + 1 for one in COLOURS)
    of_text = module.model(input_ids=text, labels=text).loss
    expected = (module.loss(batch) * captions + of_text * 38) / (captions + 38)
    assert module.loss(batch | {"text_ids": text}).item() == pytest.approx(expected.item())
    assert module.count_tokens(batch | {"text_ids": text}) == 8 * 16 + captions + 40


# --- Exports, and training on from them -----------------------------------------------------------


@pytest.mark.parametrize("task", ["causal_lm", "moe"])
def test_transformers_loads_a_language_model_and_training_goes_on_from_it(task, tmp_path):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    module = small(task)
    fit(module, 2)
    module.export_hf(tmp_path)
    ids, loss = batch_for(module)["input_ids"], validate(module)["val_loss"]
    loaded = AutoModelForCausalLM.from_pretrained(tmp_path)
    assert loaded(input_ids=ids, labels=ids).loss.item() == pytest.approx(loss)
    assert AutoTokenizer.from_pretrained(tmp_path).encode("Привет é") == [*"Привет é".encode()]
    again = small(task, model=str(tmp_path), pretrained=True)
    assert validate(again)["val_loss"] == pytest.approx(loss)
    assert again.model.training


def test_lora_trains_only_adapters_and_exports_them_merged_and_alone(tmp_path):
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    base = small("causal_lm")
    base.configure_model()
    base.export_hf(tmp_path / "base")
    module = small("causal_lm", model=str(tmp_path / "base"), pretrained=True, lora={"r": 4})
    fit(module, 3)
    assert all(one.requires_grad == ("lora_" in name) for name, one in module.named_parameters())
    ids, loss = batch_for(module)["input_ids"], validate(module)["val_loss"]
    assert loss < validate(base)["val_loss"]
    module.export_hf(tmp_path / "out")
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    for loaded in (merged, PeftModel.from_pretrained(base.model, tmp_path / "out" / "adapter")):
        assert loaded(input_ids=ids, labels=ids).loss.item() == pytest.approx(loss, rel=1e-5)


@pytest.mark.parametrize("task", [*slow("clip"), "siglip"])
def test_open_clip_loads_the_export_with_the_same_outputs(task, tmp_path):
    import open_clip

    module = small(task, config={"vision_cfg": {"image_size": 40}})
    fit(module, 2)
    module.export_open_clip(tmp_path)
    loaded, _, preprocess = open_clip.create_model_and_transforms(f"local-dir:{tmp_path}")
    images = torch.stack([preprocess(Image.new("RGB", (48, 40), one)) for one in COLOURS])
    texts = open_clip.get_tokenizer(f"local-dir:{tmp_path}")(list(COLOURS))
    ours = module(*batch_for(module).values())
    torch.testing.assert_close(loaded(images, texts), tuple(ours.values()))
    again = small(task, model=str(tmp_path), pretrained=True)
    assert validate(again) == pytest.approx(validate(module))


def test_transformers_loads_the_vlm_and_its_processor_with_the_same_loss(tmp_path):
    from transformers import AutoModelForImageTextToText, AutoProcessor

    module = small("vlm")
    fit(module, 2)
    module.export_hf(tmp_path)
    loaded = AutoModelForImageTextToText.from_pretrained(tmp_path)
    inputs = AutoProcessor.from_pretrained(tmp_path)(
        Image.new("RGB", (48, 40), "red"), "<image>red<|endoftext|>", return_tensors="pt"
    )
    ids = inputs["input_ids"]
    theirs = loaded(**inputs, labels=ids.masked_fill(ids == loaded.config.image_token_id, -100))
    first = {name: rows[:1] for name, rows in batch_for(module).items()}
    assert theirs.loss.item() == pytest.approx(validate(module, first)["val_loss"], rel=1e-5)
    again = small("vlm", vision=str(tmp_path), language=str(tmp_path), pretrained=True)
    assert validate(again) == pytest.approx(validate(module))


@pytest.mark.parametrize("kind", ["siglip", *slow("clip", "dinov2", "vit")])
def test_vlm_starts_from_a_pretrained_encoder_and_language_model(kind, tmp_path):
    from transformers import AutoConfig, AutoModel, SiglipImageProcessor

    layers = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    fields = layers | {"image_size": 16, "patch_size": 8}
    is_pair = kind in ("siglip", "clip")
    fields = {"vision_config": fields, "text_config": layers} if is_pair else fields
    encoder = AutoModel.from_config(AutoConfig.for_model(kind, **fields)).eval()
    encoder.save_pretrained(tmp_path / "vision")
    SiglipImageProcessor(size={"height": 16, "width": 16}).save_pretrained(tmp_path / "vision")
    language = small("causal_lm", config={"vocab_size": 257})  # no row to spare for the image
    language.configure_model()
    language.export_hf(tmp_path / "language")
    folders = {part: str(tmp_path / part) for part in ("vision", "language")}
    module = small("vlm", **folders, pretrained=True, freeze=["language"])
    module.configure_model()
    images, text = batch_for(module)["pixel_values"], torch.arange(20)[None]
    towers = module.model.model.vision_tower, getattr(encoder, "vision_model", encoder)
    torch.testing.assert_close(*(one(images).last_hidden_state for one in towers))
    fit(module, 1)
    assert all(one.grad is not None for one in module.parameters() if one.requires_grad)
    torch.testing.assert_close(module(text).logits[..., :257], language(text).logits)


def test_a_classifier_is_rebuilt_without_its_data_and_torchvision_loads_it(tmp_path):
    from torchvision.models import get_model

    module = small("classifier")
    fit(module, 2)
    rebuilt = small("classifier", classes=None, train=str(tmp_path / "gone"))
    rebuilt.configure_for(module.state_dict())
    rebuilt.load_state_dict(module.state_dict())
    theirs = get_model("shufflenet_v2_x0_5", num_classes=8).eval()
    theirs.load_state_dict(rebuilt.export_state_dict())
    batch = batch_for(module)
    right = theirs(batch["pixel_values"]).argmax(1) == batch["labels"]
    assert validate(module)["accuracy"] == right.float().mean()
    torch.save(theirs.state_dict(), tmp_path / "weights.pt")
    other = small("classifier", classes=3, pretrained=str(tmp_path / "weights.pt"))
    other.configure_model()
    assert other.model.fc.out_features == 3
    assert torch.equal(other.model.conv1[0].weight, theirs.conv1[0].weight)


# --- Settings -------------------------------------------------------------------------------------


@pytest.mark.parametrize(("size", "weights"), [("35m", 35e6), ("180m", 180e6), ("1300m", 1.3e9)])
def test_the_ladder_has_its_sizes(size, weights):
    module = small("causal_lm", model=f"ladder_{size}", tokenizer="bytes")
    module.config.vocab_size = hub.padded(32_100)
    with blocks.parameters_on_meta():
        network = module.build(weights=False)
    assert all(one.is_meta for one in network.parameters())
    assert sum(one.numel() for one in network.parameters()) == pytest.approx(weights, rel=0.03)


@pytest.mark.parametrize(
    ("task", "settings", "said"),
    [
        ("causal_lm", {"model": "/no/such/folder"}, "model is '/no/such/folder'.*tiny_moe"),
        ("causal_lm", {"pretrained": True}, "the preset tiny has no weights"),
        ("causal_lm", {"pretrained": "no"}, "allowed: true, false"),
        ("causal_lm", {"lora": {"r": 2}}, "the frozen weights would stay random"),
        ("causal_lm", {"config": {"hiden_size": 8}}, "Did you mean hidden_size"),
        ("causal_lm", {"config": {"vocab_size": 100}}, "257 tokens.*vocabulary of 100"),
        ("causal_lm", {"optimizer": {"lr": "fast"}}, "optimizer.lr is 'fast'"),
        ("clip", {"model": "ViT-B32"}, "Did you mean ViT-B-32"),
        ("clip", {"model": "ViT-B-32", "pretrained": True}, "allowed for this model: .*openai"),
        ("clip", {"loss": "hinge"}, "allowed: clip, siglip"),
        ("vlm", {"freeze": ["vision"]}, r"pretrained, which here are \[\]"),
        ("vlm", {"caption_length": 4000}, "the model has 2048 positions"),
        ("classifier", {"model": "resnet19"}, "Did you mean resnet18"),
    ],
)
def test_wrong_settings_are_refused_when_the_module_is_made(task, settings, said):
    with pytest.raises(ValueError, match=said):
        small(task, **settings)


def test_pretrained_weights_that_do_not_cover_the_model_are_refused(tmp_path):
    module = small("causal_lm")
    module.configure_model()
    module.export_hf(tmp_path)
    deeper = small(
        "causal_lm", model=str(tmp_path), pretrained=True, config={"num_hidden_layers": 3}
    )
    with pytest.raises(ValueError, match=r"missing or differ in shape: model\.layers\.2"):
        deeper.configure_model()


def test_a_clip_batch_of_one_is_refused():
    module = small("clip")
    with pytest.raises(ValueError, match="loss is always 0"):
        fit(module, 1, {name: rows[:1] for name, rows in batch_for(module).items()})


@pytest.mark.parametrize(
    ("kind", "extra"),
    [("CausalLM", "hf"), ("VLM", "hf"), ("CLIP", "clip"), ("Classifier", "vision")],
)
def test_a_missing_library_names_its_extra(kind, extra, monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    with pytest.raises(ValueError, match=rf"pip install 'dd-lightning\[{extra}\]'"):
        check_module({"_target_": f"dd_lightning.tasks.models.{kind}Module"})
