"""The example's learners, of one and of two GPUs, train through a kill with default settings."""

import os
import pickle
import re
import runpy
import signal
import sys
from pathlib import Path

import pytest
import torch
from torch.distributed.checkpoint.format_utils import torch_save_to_dcp

import dd_lightning
from dd_lightning.cli import main
from dd_lightning.learner.data.sharding import DataSlot
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.transport.addresses import free_pair
from tests.gpu.devices import start_rank
from tests.socket_run import run_over_sockets
from tests.stacks import control, titan
from tests.syncer_process import until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.slow,
    pytest.mark.timeout(900),
]
STEPS, SAVED_AT = 8, 3


def with_checkpoints(**options):
    config = titan.recipe(STEPS)
    from torchtitan.components.checkpointer import CheckpointManager

    config.checkpointer = CheckpointManager.Config(interval=SAVED_AT, **options)
    return config


def learn(folder, address, name, ranks, is_killed):
    """Run the example as a program, and return the documents of each of its steps."""
    os.environ.update(DD_SYNCER=address, DD_LEARNER=name)
    control.begin_rank(ranks, "cuda")
    titan.recipe()
    from torchtitan.training_engine import TrainingEngine

    forward_backward, drawn = TrainingEngine.forward_backward, {}

    def watched(engine, **batch):
        step = engine.num_completed_steps
        labels = batch["microbatch_groups"][0][0].to_input_dict("cpu")["labels"]
        drawn[step] = set(labels.flatten().tolist()) & set(range(titan.DOCUMENTS))
        assert engine.learner.own_steps == step
        if is_killed and step > SAVED_AT:
            (folder / "drawn").write_bytes(pickle.dumps(drawn))
            os.kill(os.getpid(), signal.SIGKILL)
        (folder / f"{name}-{step}").touch()
        if step in (0, SAVED_AT + 1):  # neither finishes while the other is starting
            until(lambda: len(list(folder.glob(f"*-{step}"))) == 2)
        return forward_backward(engine, **batch)

    TrainingEngine.forward_backward = watched
    sys.argv[1:] = (
        "--module",
        __name__,
        "--config",
        "with_checkpoints",
        f"--output-dir={folder}/out",
    )
    runpy.run_path(titan.EXAMPLE, run_name="__main__")
    return drawn


def two_sites(folder, address):
    def start(life, name, ranks, is_killed=False):
        (own := folder / life).mkdir()
        call = learn, (folder, address, name, ranks, is_killed), {}
        (own / "call").write_bytes(pickle.dumps(call))
        port = free_pair("127.0.0.1")
        return own, [start_rank(rank, ranks, port, own) for rank in range(ranks)]

    def wait(own, processes, code=0):
        codes = {os.waitstatus_to_exitcode(os.waitpid(one, 0)[1]) for one in processes}
        assert codes == {code}, (own / "rank-0").read_text()

    large = start("large", "large", 2)
    wait(*start("killed", "small", 1, is_killed=True), -signal.SIGKILL)
    wait(*start("back", "small", 1))
    wait(*large)


def loads(export):
    control.begin_rank(1, "cuda")
    torch_save_to_dcp(export, "initial")
    trainer = with_checkpoints(initial_load_path=os.path.abspath("initial")).build()
    assert trainer.engine.load_checkpoint()
    found = trainer.engine.model_parts[0].state_dict()
    found = {name: one.full_tensor().cpu() for name, one in found.items()}
    torch.testing.assert_close(found, torch.load(export), rtol=0, atol=0)


def test_two_sites_train_through_a_kill_and_torchtitan_loads_the_export(gpus, tmp_path):
    control.need("torchtitan")
    gpus.need(2)
    run, config = (
        tmp_path / "run",
        SyncerConfig.load({"learners": 2, "algorithm": {"preset": "auto"}}),
    )
    tape = run_over_sockets(run, config, lambda address: gpus.run(two_sites, tmp_path, address))
    assert re.search("strips=[1-9]", str(tape))  # whitening needs AdamW to be recognized
    files = ("drawn", "back/result-0", "large/result-0", "large/result-1")
    killed, back, *large = (pickle.loads((tmp_path / one).read_bytes()) for one in files)
    assert min(back) == SAVED_AT and back[SAVED_AT] == killed[SAVED_AT]
    parts = [set().union(*one.values()) for one in (killed | back, *large)]
    assert all(parts) and sum(map(len, parts)) == len(set().union(*parts))
    export = tmp_path / "model.pt"
    assert not main(["export", str(run), "--format", "state_dict", "--out", str(export)])
    gpus.run(loads, export)


def streamed_documents():
    """Return what each rank of a small and of a large site draws from a stream of eight files."""
    control.begin_rank(1, "cpu")
    config = titan.recipe()
    from dataclasses import replace

    from torchtitan.components.data.sources import HuggingFaceStreamingSource

    rows = Path(config.hf_assets_path, "data.json").read_text().splitlines()
    for number in range(8):
        Path(f"{number}.json").write_text("\n".join(rows[number::8]))
    files = {"data_files": "?.json", "cache_dir": "cache"}
    source = HuggingFaceStreamingSource.Config(
        path="json", split="train", load_dataset_kwargs=files
    )
    packed = config.dataloader.dataset
    packed = replace(packed, dataset=replace(packed.dataset, source=source))
    loader = runpy.run_path(titan.EXAMPLE)["SiteLoader"].Config(dataset=packed, shuffle=False)
    options = {"max_context_length": 32, "num_tokens_per_microbatch": 4096}
    options["tokenizer"] = config.tokenizer.build(tokenizer_path=config.hf_assets_path)
    drawn = []
    for slot, rank, ranks in ((0, 0, 1), (1, 0, 2), (1, 1, 2)):
        dd_lightning.data_slot = lambda slot=slot: DataSlot(slot, 2)
        batch = next(iter(loader.build(dp_world_size=ranks, dp_rank=rank, **options)))
        drawn += batch.to_input_dict("cpu")["labels"].unique().tolist()
    return [one for one in drawn if 0 <= one < titan.DOCUMENTS]


def test_sites_of_different_sizes_divide_a_stream(cpus):
    control.need("torchtitan")
    assert sorted(cpus.run(streamed_documents)) == list(range(titan.DOCUMENTS))
