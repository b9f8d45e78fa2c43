"""The four pretraining tasks at their smallest, with batches that they can learn."""

from __future__ import annotations

import re

import lightning.pytorch as pl
import torch
from PIL import Image
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader

from dd_lightning.tasks import models

COLOURS = ("red", "green", "blue", "yellow", "white", "black", "purple", "orange")
SMALL = {
    "causal_lm": ("CausalLMModule", {"model": "tiny"}),
    "moe": ("CausalLMModule", {"model": "tiny_moe"}),
    "clip": ("CLIPModule", {"model": "tiny"}),
    "siglip": ("CLIPModule", {"model": "tiny", "loss": "siglip"}),
    "vlm": ("VLMModule", {"caption_length": 8}),
    # At 32 pixels the last batch norms see one value for each image. Training is then so unstable
    # that rounding decides whether six steps lower the loss by 7 % or by 76 %.
    "classifier": (
        "ClassifierModule",
        {"model": "shufflenet_v2_x0_5", "image_size": 64, "classes": len(COLOURS)},
    ),
}
QUICK = {"lr": 3e-3, "muon_lr": 3e-3, "warmup_steps": 0, "schedule": "constant"}


def small(task, **settings):
    kind, own = SMALL[task]
    torch.manual_seed(0)
    return getattr(models, kind)(**{"optimizer": QUICK, **own, **settings})


def batch_for(module):
    """Eight rows: plain images of a colour with its name or number, or only text."""
    text = torch.tensor([[*f"the colour is {one}!!!!".encode()[:20]] for one in COLOURS])
    if isinstance(module, models.CausalLMModule):
        return {"input_ids": text}
    transform = module.image_transform(train=False)
    images = torch.stack([transform(Image.new("RGB", (48, 40), one)) for one in COLOURS])
    if isinstance(module, models.ClassifierModule):
        return {"pixel_values": images, "labels": torch.arange(len(COLOURS))}
    captions = torch.stack([module.encode_caption(one)[0] for one in COLOURS])
    return {"pixel_values": images, "input_ids": captions}


def talk(*turns):
    """Messages of a user and an assistant in turns; "@" is an image."""
    return [
        {
            "role": ("user", "assistant")[number % 2],
            "content": [
                {"type": "image"} if part == "@" else {"type": "text", "text": part}
                for part in re.findall("@|[^@]+", turn)
            ],
        }
        for number, turn in enumerate(turns)
    ]


def conversation_batch(module, *talks):
    """For `vlm`; the images have the first of `COLOURS`."""
    ids, labels, images, _ = zip(*map(module.encode_conversation, talks), strict=True)
    batch = {
        "input_ids": pad_sequence([*map(torch.tensor, ids)], True),
        "labels": pad_sequence([*map(torch.tensor, labels)], True, -100),
        "attention_mask": pad_sequence([torch.ones(len(one)).long() for one in ids], True),
    }
    if any(images):
        batch["pixel_values"] = batch_for(module)["pixel_values"][: sum(images)]
    return batch


def loader(*batches):
    return DataLoader(list(batches), batch_size=None)


def trainer(**options):
    quiet = {"enable_progress_bar": False, "enable_model_summary": False}
    plain = {"accelerator": "cpu", "devices": 1, "logger": False, "enable_checkpointing": False}
    plain |= {"use_distributed_sampler": False}
    return pl.Trainer(**{**quiet, **plain, **options})


def fit(module, steps, batch=None, **options):
    """Train on one batch; returns the Trainer."""
    found = trainer(max_steps=steps, **options)
    found.fit(module, loader(*[batch or batch_for(module)] * steps))
    return found


def validate(module, *batches):
    loaders = loader(*batches or [batch_for(module)])
    return trainer().validate(module, loaders, verbose=False)[0]
