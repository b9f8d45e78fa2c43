"""Every built-in task at its smallest, with the files that it reads from the current folder."""

import gzip
import io
import json
import tarfile
from pathlib import Path

import numpy as np
import torch
from PIL import Image

COLOURS = ("red", "green", "blue")
GPT = "task.module.gpt.width=8 task.module.gpt.depth=1 task.module.gpt.heads=1"
PREPARED = "task.data.num_shards=4 task.data.batch_size=2 task.data.validation_samples=8"
STREAMED = "task.data.batch_size=2 task.data.validation_samples=4 task.data.num_workers=0"
TEXT = f"{GPT} {PREPARED} task.data.source=folder task.data.path=text task.data.sequence_length=16"
VIT = "task.module.vit.width=8 task.module.vit.depth=1 task.module.vit.heads=1"
LANGUAGE = """+task.module.config.hidden_size=8 +task.module.config.head_dim=2
+task.module.config.intermediate_size=8 +task.module.config.num_hidden_layers=1"""
TASKS = {
    "text": TEXT,
    "text_moe": f"{TEXT} task.module.moe.expansion=1",
    "nanogpt": f"""{GPT} task.data.path=text/0.txt task.data.sequence_length=16
        task.data.global_batch_size=4""",
    "vision": f"{VIT} {PREPARED}",
    "vision_language": f"""{GPT} {VIT} {PREPARED} task.module.objective=both
        task.module.vit.patch=4 task.module.contrast.width=8 task.data.source=webdataset
        task.data.path=captions/0.tar task.data.size=8 task.data.text_length=8""",
    "causal_lm": f"{LANGUAGE} {STREAMED} task.data.train=text task.data.sequence_length=16",
    "classifier": f"""{STREAMED} task.data.train=photos task.module.model=shufflenet_v2_x0_5
        task.module.pretrained=sparse.pt task.module.image_size=32""",
    "clip": f"{STREAMED} task.data.train=captions task.module.model=small_clip",
    "vlm": f"""{LANGUAGE} {STREAMED} task.data.train=captions task.module.vision=small_siglip
        task.module.caption_length=8""",
}
LIBRARY_FORMATS = {"causal_lm": "hf", "clip": "open_clip", "vlm": "hf"}


def write_text():
    Path("text").mkdir()
    for number in range(40):
        words = " ".join(f"word{(number * number + i * i) % 97}" for i in range(60))
        Path(f"text/{number}.txt").write_text(f"Document {number}. {words}")


def picture(number):
    pixels = np.full((12, 12, 3), number, np.uint8)
    pixels[number % 7 :, :, number % 3] = 255
    Image.fromarray(pixels).save(encoded := io.BytesIO(), "PNG")
    return encoded.getvalue()


def write_photos():
    for number in range(60):
        file = Path("photos", COLOURS[number % 3], f"{number}.png")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(picture(number))


def write_captions():
    Path("captions").mkdir()
    with tarfile.open("captions/0.tar", "w") as archive:
        for number in range(160):
            caption = f"{COLOURS[number % 3]} from row {number % 7}".encode()
            for suffix, content in (("png", picture(number)), ("txt", caption)):
                member = tarfile.TarInfo(f"{number:04}.{suffix}")
                member.size = len(content)
                archive.addfile(member, io.BytesIO(content))


def write_sparse_weights():
    """Torchvision's smallest model has 1.4 MB. These weights are mostly zero, and stay so."""
    from torchvision.models import shufflenet_v2_x0_5

    torch.manual_seed(0)
    weights = shufflenet_v2_x0_5(num_classes=len(COLOURS)).state_dict()
    for name, tensor in weights.items():
        if name.endswith("weight"):
            tensor[2:] = 0
            if tensor.ndim > 1:
                tensor[:, 4:] = 0
    torch.save(weights, "sparse.pt")


def write_small_clip():
    """CLIP's own vocabulary would need 200 kB for each unit of width, so this one has bytes."""
    Path("small_clip").mkdir()
    Path("small_clip/merges.gz").write_bytes(gzip.compress(b"#version\nr e", mtime=0))
    text = {"context_length": 8, "vocab_size": 515, "width": 4, "heads": 1, "layers": 1}
    text["tokenizer_kwargs"] = {"bpe_path": "small_clip/merges.gz"}
    vision = {"image_size": 8, "patch_size": 4, "width": 8, "head_width": 8, "layers": 1}
    model = {"embed_dim": 8, "vision_cfg": vision, "text_cfg": text}
    Path("small_clip/open_clip_config.json").write_text(json.dumps({"model_cfg": model}))


def write_small_siglip():
    Path("small_siglip").mkdir()
    model = {"model_type": "siglip_vision_model", "image_size": 8, "patch_size": 4}
    model |= {"hidden_size": 8, "intermediate_size": 8}
    model |= {"num_hidden_layers": 1, "num_attention_heads": 1}
    Path("small_siglip/config.json").write_text(json.dumps(model))
    processor = {"image_processor_type": "SiglipImageProcessor", "size": {"height": 8, "width": 8}}
    Path("small_siglip/preprocessor_config.json").write_text(json.dumps(processor))


WRITERS = {
    "text": [write_text],
    "text_moe": [write_text],
    "nanogpt": [write_text],
    "vision": [],
    "vision_language": [write_captions],
    "causal_lm": [write_text],
    "classifier": [write_photos, write_sparse_weights],
    "clip": [write_captions, write_small_clip],
    "vlm": [write_captions, write_small_siglip],
}


def prepare(task):
    """Write the task's files, and return its settings."""
    for write in WRITERS[task]:
        write()
    return [f"task={task}", *TASKS[task].split()]
