"""What open_clip's users expect of `task=clip`: towers, accumulation and augmentation."""

import copy

import open_clip
import pytest
import torch
from PIL import Image

from dd_lightning.errors import SettingError
from tests.small_models import batch_for, fit, small

pytestmark = [
    pytest.mark.unit,
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`"),
]
RESNET = {"vision_cfg": {"layers": [1, 1, 1, 1], "width": 8, "head_width": 16}}


def built(task="clip", seed=0, **settings):
    module = small(task, **settings)
    torch.manual_seed(seed)
    module.configure_model()
    return module


def gradients(task, **settings):
    """Those of one step of a Trainer, and the most images that the tower took at once."""
    module, found, sizes = built(task, **settings), {}, []
    module.model.visual.register_forward_pre_hook(lambda _, args: sizes.append(len(args[0])))
    module.on_before_optimizer_step = lambda _: found.update(
        {name: one.grad.clone() for name, one in module.named_parameters()}
    )
    fit(module, 1)
    return found, max(sizes)


@pytest.mark.parametrize("task", ["clip", "siglip"])
def test_micro_batches_give_the_gradients_of_the_large_batch(task):
    (whole, size), (parts, micro_size) = gradients(task), gradients(task, micro_batch_size=3)
    assert (size, micro_size) == (8, 3)
    torch.testing.assert_close(parts, whole, rtol=1e-4, atol=1e-5)


def test_micro_batches_keep_no_activations():
    def saved_bytes(**settings):
        module, sizes = built(**settings), []
        inputs = batch_for(module).values()
        with torch.autograd.graph.saved_tensors_hooks(lambda one: sizes.append(one.nbytes), id):
            module._embed(*inputs)
        return sum(sizes)

    assert saved_bytes(micro_batch_size=2) < saved_bytes() / 10


def test_the_trainers_accumulation_says_that_it_does_not_enlarge_the_batch(caplog):
    fit(small("clip"), 2, accumulate_grad_batches=2)
    assert "task.module.micro_batch_size" in caplog.text


@pytest.fixture(scope="module", params=[{}, RESNET], ids=["vit", "resnet"])
def export(request, tmp_path_factory):
    folder, module = tmp_path_factory.mktemp("export"), built(seed=7, config=request.param)
    module.export_open_clip(folder)
    return str(folder), module.model.state_dict()


def equal_parts(module, weights):
    """The towers in which every tensor equals that of `weights`."""
    differing = {
        "image" if name.startswith("visual.") else "text"
        for name, one in module.model.state_dict().items()
        if not name.startswith("logit_") and not torch.equal(one, weights[name])
    }
    return {"image", "text"} - differing


@pytest.mark.parametrize("tower", ["image", "text"])
def test_one_tower_is_pretrained_and_stays_as_it_is_when_locked(tower, export):
    folder, weights = export
    module = built(model=folder, pretrained=True, pretrained_towers=[tower], lock=tower)
    assert equal_parts(module, weights) == {tower}
    before = copy.deepcopy(module.model.state_dict())
    fit(module, 2)
    assert equal_parts(module, before) == {tower}  # with BatchNorm's statistics


def test_a_pretrained_image_tower_takes_another_text_tower_and_loss(export):
    config = {"text_cfg": {"layers": 1}}
    settings = {"pretrained": True, "pretrained_towers": ["image"], "config": config}
    module = built("siglip", model=export[0], **settings)
    assert equal_parts(module, export[1]) == {"image"} and module.model.logit_bias == -10


def test_the_last_groups_of_a_locked_tower_can_be_trained(tmp_path):
    built().export_open_clip(tmp_path)
    module = built(model=str(tmp_path), pretrained=True, lock="image", unlocked_groups=1)
    trained = [name for name, one in module.model.visual.named_parameters() if one.requires_grad]
    assert trained == ["proj"]


def test_a_tower_of_timm_takes_timms_weights_and_is_equal_at_all_learners(monkeypatch):
    import timm

    asked, create = [], timm.create_model

    def without_download(name, pretrained, **options):
        asked.append(pretrained)
        return create(name, pretrained=False, **options)

    monkeypatch.setattr(timm, "create_model", without_download)
    config = {
        "vision_cfg": {"timm_model_name": "test_resnet", "timm_proj": "linear"},
        "text_cfg": {"width": 8, "heads": 1, "layers": 1},
    }
    settings = {"pretrained": True, "pretrained_towers": ["image"], "lock": "image"}
    one, other = (built(seed=seed, model="RN50", config=config, **settings) for seed in (1, 2))
    assert asked.count(True) == 2
    assert equal_parts(one, other.model.state_dict()) == {"image"}


def test_augmentation_is_open_clips_and_only_for_training():
    red = Image.new("RGB", (40, 40), "red")
    module = small("clip", aug_cfg={"gray_scale_prob": 1.0})
    mean, std = (
        torch.tensor(one)[:, None, None]
        for one in (open_clip.OPENAI_DATASET_MEAN, open_clip.OPENAI_DATASET_STD)
    )
    gray, plain = (module.image_transform(train)(red) * std + mean for train in (True, False))
    assert gray.std(0).max() < 1e-5 and plain.std(0).min() > 0.5


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"lock": "image"}, "a tower .* that is pretrained"),
        ({"pretrained_towers": "image"}, r"allowed: \[image\]"),
        ({"pretrained_towers": ["image"]}, "pretrained is false"),
        ({"unlocked_groups": 2}, "no tower is locked"),
        ({"model": "RN50", "pretrained": True}, "true only if"),
        ({"micro_batch_size": 0}, "micro_batch_size is 0"),
        ({"aug_cfg": {"scal": [0.5, 1]}}, "Did you mean scale"),
        ({"aug_cfg": {"re_prob": 0.2}}, "re_prob would have no effect"),
        ({"aug_cfg": {"color_jitter": 0.4}}, "color_jitter would have no effect"),
        ({"aug_cfg": {"color_jitter": 0.4, "color_jitter_prob": 1}}, "four numbers"),
        ({"aug_cfg": {"scale": 0.5}}, "aug_cfg is"),
    ],
)
def test_wrong_settings_are_refused(settings, said):
    with pytest.raises(SettingError, match=said):
        small("clip", **settings)


@pytest.mark.parametrize(("part", "library"), [("text_cfg", "hf"), ("vision_cfg", "timm")])
def test_open_clips_own_switch_does_not_leave_a_tower_random_in_silence(part, library):
    with pytest.raises(ValueError, match=f"{library}_model_pretrained is true.*pretrained_towers"):
        built(config={part: {f"{library}_model_pretrained": True}})
