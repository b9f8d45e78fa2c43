"""What tells that a vision-language model learns, and the size of its images."""

import pytest
import torch
import transformers
from PIL import Image, ImageColor

from dd_lightning.errors import SettingError
from tests.small_models import (
    COLOURS,
    batch_for,
    conversation_batch,
    fit,
    small,
    talk,
    validate,
)

pytestmark = [
    pytest.mark.unit,
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`"),
]
ENCODER = {"image_size": 32, "patch_size": 8, "hidden_size": 16, "num_attention_heads": 2}
ENCODER |= {"num_hidden_layers": 1}


def examples(module, batch):
    with torch.no_grad():
        return list(module.eval().validation_examples(batch))


def test_the_accuracy_is_the_share_of_captions_that_the_model_writes():
    module, shares = small("vlm"), []
    for steps in (1, 12, 40, 40):
        fit(module.train(), steps)
        metrics, found = validate(module), examples(module, batch_for(module))
        shares.append(sum(one["generated"] == one["expected"] for one in found) / len(COLOURS))
        assert metrics["caption_accuracy"] == shares[-1]
    assert (shares[0], shares[-1], metrics["token_accuracy"]) == (0, 1, 1)
    assert metrics["caption_accuracy_swapped"] == 0 and "answer_accuracy" not in metrics
    # Neighbours share their picture here, and the later batches have only one.
    rows = ([0, 0, 1, 1], [1], [1], [2, 2])
    batches = [{name: one[own] for name, one in batch_for(module).items()} for own in rows]
    assert validate(module, *batches)["caption_accuracy_swapped"] == 0
    assert [one["expected"] for one in found] == list(COLOURS)
    for one in found:
        colour = ImageColor.getrgb(one["expected"])
        assert one["picture"].getpixel((3, 3)) == pytest.approx(colour, abs=1)


def test_a_conversation_shows_its_first_answer_with_its_own_picture():
    module = small("vlm")
    talks = talk("@@Which?", "one", "And?", "two"), talk("Hi", "ho"), talk("@Colour?", "blue")
    batch = conversation_batch(module, *talks)
    fit(module, 40, batch)
    first, last = examples(module, batch)
    assert (first["generated"], first["expected"], last["generated"]) == ("one", "one", "blue")
    assert "Colour?" in last["prompt"] and last["picture"].getpixel((3, 3)) == (0, 0, 255)
    assert validate(module, batch)["answer_accuracy"] == 1
    assert "answer_accuracy" not in validate(
        module, conversation_batch(module, talk("@?", "a" * 40))
    )
    only_text = conversation_batch(module, talks[1])
    assert examples(module, only_text) == [] and "caption_accuracy" in validate(module, only_text)


@pytest.mark.parametrize(
    ("model", "processor", "sizes"),
    [
        ("SiglipVisionModel", "Siglip", {"size": {"height": 32, "width": 32}}),
        ("CLIPVisionModel", "CLIP", {"size": {"shortest_edge": 32}, "crop_size": 32}),
        ("Dinov2Model", "Bit", {"size": {"shortest_edge": 36}, "crop_size": 32}),
        ("ViTModel", "ViT", {"size": {"height": 32, "width": 32}}),
    ],
)
def test_a_pretrained_encoder_takes_another_image_size(model, processor, sizes, tmp_path):
    kind = getattr(transformers, model)
    encoder = kind(kind.config_class(**ENCODER))
    encoder.save_pretrained(tmp_path / "encoder")
    getattr(transformers, f"{processor}ImageProcessor")(**sizes).save_pretrained(
        tmp_path / "encoder"
    )
    module = small("vlm", vision=str(tmp_path / "encoder"), pretrained=True, image_size=48)
    module.configure_model()
    pixels = batch_for(module)["pixel_values"]
    assert pixels.shape[2:] == (48, 48) and module.config.image_seq_length == 36
    # transformers can interpolate at each call, which is the reference
    options = {} if model == "Dinov2Model" else {"interpolate_pos_encoding": True}
    theirs = encoder.eval()(pixels, output_hidden_states=True, **options).hidden_states[-1]
    ours = module.model.model.vision_tower.eval()(pixels, output_hidden_states=True)
    torch.testing.assert_close(ours.hidden_states[-1], theirs)
    module.export_hf(tmp_path / "export")
    loaded = transformers.AutoModelForImageTextToText.from_pretrained(tmp_path / "export")
    inputs = transformers.AutoProcessor.from_pretrained(tmp_path / "export")(
        Image.new("RGB", (70, 50)), "<image>", return_tensors="pt"
    )
    assert loaded(**inputs).logits.shape[1] >= 36


@pytest.mark.parametrize("side", [30, 0, "64", 16.0, True])
def test_an_image_size_that_the_patches_do_not_fill_is_refused(side):
    with pytest.raises(SettingError, match="a multiple of the encoder's patch size, 8"):
        small("vlm", image_size=side)
