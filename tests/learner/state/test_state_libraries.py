"""Models of transformers, PEFT and diffusers come home from a run as their libraries load them."""

from __future__ import annotations

import copy
import threading

import pytest
import torch
from torch import nn

from dd_lightning import Learner
from dd_lightning.commands import export
from dd_lightning.protocol.config import SyncerConfig
from tests.socket_run import run_over_sockets
from tests.trainers import WAIT_S

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.filterwarnings("ignore::UserWarning"),
]
TEXTS = ("The syncer merges one fragment at a time.", "Learners train on, and never wait.")
HELD_OUT = "The learners never wait for the syncer."


def trained(folder, models, loss, lr, after_step=lambda model: None, **more):
    """Learner 0's module, with the global weights that it ended with."""
    algorithm = {"preset": "diloco", "fragments": 2, "sync_every": 4, **more}
    timeouts = {"heartbeat": 10.0, "lease": 120.0, "round": 300.0, "flush": 300.0}
    config = SyncerConfig.load({"algorithm": algorithm, "learners": 2, "timeouts": timeouts})
    together = threading.Barrier(2)

    def learner(index, address):
        model = models[index]
        optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr)
        with Learner(model, optimizer, max_steps=6, syncer=address, learner=str(index)) as one:
            assert not one.done
            together.wait(5 * WAIT_S)
            while not one.done:
                optimizer.zero_grad()
                loss(model, index).backward()
                optimizer.step()
                after_step(model)
                one.step()
        one.load_global()

    run_over_sockets(folder, config, *(lambda at, i=i: learner(i, at) for i in (0, 1)))
    return models[0].eval()


def exported(folder, capsys, *more):
    capsys.readouterr()
    assert export.main([str(folder), "--format", "hf", "--out", str(folder / "hf"), *more]) == 0
    return folder / "hf", capsys.readouterr().err


def text_loss(name):
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(name)
    ids = {text: tokenizer(text, return_tensors="pt").input_ids for text in (*TEXTS, HELD_OUT)}
    return lambda model, text: model(input_ids=ids[text], labels=ids[text]).loss


def test_a_language_model_has_the_loss_of_the_global_weights(tmp_path, capsys):
    from transformers import AutoModelForCausalLM

    name = "distilbert/distilgpt2"
    loss, start = text_loss(name), AutoModelForCausalLM.from_pretrained(name)
    start.generation_config.max_length = 77
    models = [nn.ModuleDict({"model": copy.deepcopy(start)}) for _ in range(2)]
    module = trained(tmp_path, models, lambda m, index: loss(m.model, TEXTS[index]), 1e-4)
    folder, warned = exported(tmp_path, capsys)
    loaded = AutoModelForCausalLM.from_pretrained(folder)
    assert loss(loaded, HELD_OUT).item() == pytest.approx(loss(module.model, HELD_OUT).item())
    assert loss(loaded, HELD_OUT) < loss(start, HELD_OUT) - 0.5
    assert (
        loaded.generation_config.max_length == 77
        and warned.count("warning:") == warned.count("no tokenizer") == 1
    )


def test_lora_comes_home_as_an_adapter(tmp_path, capsys):
    from peft import LoraConfig, PeftModel, get_peft_model
    from transformers import AutoModelForSeq2SeqLM

    name = "google-t5/t5-small"
    loss, base = text_loss(name), AutoModelForSeq2SeqLM.from_pretrained(name)
    lora = LoraConfig(r=4, task_type="SEQ_2_SEQ_LM")
    models = [nn.ModuleDict({"model": get_peft_model(copy.deepcopy(base), lora)}) for _ in "ab"]
    # The loss is at its minimum after one merge, and the papers' momentum would carry it beyond.
    outer = {"lr": 1.0, "momentum": 0.0}
    module = trained(tmp_path, models, lambda m, i: loss(m.model, TEXTS[i]), 1e-2, outer=outer)
    folder, warned = exported(tmp_path, capsys)
    before = loss(base, TEXTS[0]).item()
    after = loss(PeftModel.from_pretrained(base, folder), TEXTS[0]).item()
    assert after == pytest.approx(loss(module.model, TEXTS[0]).item()) and after < 0.9 * before
    assert warned.count("warning:") == warned.count("no tokenizer") == 1


def test_the_ema_of_a_unet_is_trained(tmp_path, capsys):
    from diffusers import UNet2DModel

    def made():
        blocks = {"down_block_types": ("DownBlock2D",), "up_block_types": ("UpBlock2D",)}
        unet = UNet2DModel(8, block_out_channels=(8,), norm_num_groups=2, **blocks)
        return nn.ModuleDict({"unet": unet, "ema": copy.deepcopy(unet).requires_grad_(False)})

    def follow(model):
        for slow, fast in zip(model.ema.parameters(), model.unet.parameters(), strict=True):
            slow.data.lerp_(fast.data, 0.5)

    noise = torch.randn(2, 4, 3, 8, 8, generator=torch.Generator().manual_seed(0))

    def loss(unet, index):
        return (unet(noise[index], 10).sample - noise[index]).square().mean()

    models = [made(), made()]
    before = min(loss(model.ema, 0).item() for model in models)
    module = trained(tmp_path, models, lambda m, index: loss(m.unet, index), 1e-2, follow)
    folder, _ = exported(tmp_path, capsys, "--strip-prefix", "ema")
    after = loss(UNet2DModel.from_pretrained(folder), 0).item()
    assert after == pytest.approx(loss(module.ema, 0).item()) and after < 0.8 * before
