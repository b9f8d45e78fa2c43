"""`dd-lightning export RUN`: the global weights as a file that works without dd_lightning.

`--format lightning` (default) is what `Module.load_from_checkpoint` reads. It needs what the global
weights lack: hyperparameters, frozen parameters, buffers that are not merged. They come from a
checkpoint that a learner wrote, or from the module itself. `safetensors` and `state_dict` need
neither, and then hold the tensors that were trained.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from pickle import UnpicklingError
from typing import Any

import torch
from torch import Tensor

from dd_lightning.algorithm import build, canonical_name, import_class, split_name
from dd_lightning.commands.parsing import OneLineParser
from dd_lightning.syncer import cut_file, newest_checkpoint, read_manifest
from dd_lightning.theta import (
    SyncerCheckpoint,
    load_into,
    load_theta,
    parameters_sha256,
    put_together,
    read_checkpoint,
)
from dd_lightning.transport import each_syncer

SUFFIXES = {"lightning": ".ckpt", "safetensors": ".safetensors", "state_dict": ".pt"}
NOT_EXPORTED = ("optimizer_states", "lr_schedulers", "callbacks", "decoupled_diloco")
_NEEDED = (
    "--format is 'lightning', which needs what only the module knows. Give --learner FILE, a "
    "checkpoint that a learner's Trainer wrote; or --module your_package.YourModule, if it is "
    "built without arguments; or --format safetensors or state_dict, which need neither."
)


def find_checkpoints(run: Path, cut: str | None = None) -> list[Path]:
    """The newest one of each syncer of a run, or its part of that cut, or the file itself. Raises
    ValueError where there is none."""
    if cut is not None:
        if not run.is_dir():
            raise ValueError(f"run is {str(run)!r}; allowed with --cut: the run's folder.")
        folders = [Path(folder) / "syncer" for folder in each_syncer(str(run))]
        for folder in folders:
            read_manifest(folder, cut)  # it refuses what is not complete
        return [folder / cut_file(cut) for folder in folders]
    if not run.is_dir():
        return [run]
    found = []
    for folder in map(Path, each_syncer(str(run))):
        newest = newest_checkpoint(folder / "syncer") or newest_checkpoint(folder)
        if newest is None:
            raise ValueError(
                f"{str(folder)!r} has no checkpoint of a syncer; allowed: a run's folder "
                "(--run-dir of `dd-lightning syncer`) after its first checkpoint, or "
                "RUN/syncer/step-*.ckpt itself."
            )
        found.append(newest)
    return found


def doubts(parts: Sequence[SyncerCheckpoint], theta: SyncerCheckpoint) -> list[str]:
    """Warnings, where the parts of several syncers are not of the same moment."""
    if len(parts) == 1:
        return []
    said = []
    steps = {part.shard: _last_step(part) for part in parts}
    behind, newest = min(steps, key=steps.__getitem__), max(steps.values())
    if newest - steps[behind] > theta.state["core"]["config"]["algorithm"]["sync_every"]:
        said.append(
            f"the part of syncer {behind} is of step {steps[behind]}, another of step {newest}. If "
            "that syncer is away, start it with --resume while the learners live; of a run that "
            "goes on, take a cut with `dd-lightning checkpoint` and export that with --cut."
        )
    if lacking := {split_name(name)[0] for name in theta.values} - theta.whole.keys():
        said.append(
            f"left out, since only some of their rows were merged after they were unfrozen: "
            f"{', '.join(sorted(lacking))}."
        )
    return said


def _last_step(part: SyncerCheckpoint) -> int:
    """The highest step of any learner whose work the checkpoint holds."""
    return max([0, *(step for steps in part.state["core"]["contains"] for step in steps.values())])


def from_learner(file: Path, theta: SyncerCheckpoint, trusted: bool) -> dict[str, Any]:
    """A learner's checkpoint with Θ in it, and without what only its training needs.

    Raises:
        ValueError: not a Lightning checkpoint, another model's, or one with classes in it.
    """
    try:
        found = torch.load(file, map_location="cpu", weights_only=not trusted)
    except OSError as error:
        raise ValueError(f"--learner is {str(file)!r}: {error.strerror}") from error
    except UnpicklingError as error:
        raise ValueError(
            f"--learner is {str(file)!r}, which holds more than plain values (a class among the "
            "hyperparameters?); add --trust to load it all the same, if the file is your own."
        ) from error
    if "state_dict" not in found:
        raise ValueError(f"--learner is {str(file)!r}; allowed: a checkpoint of Lightning's.")
    # in place: tied tensors share their memory in the file, and so both get the new values
    own = {canonical_name(name): tensor for name, tensor in found["state_dict"].items()}
    load_into(own, theta.whole, f"the learner's checkpoint {file.name}")
    return {name: value for name, value in found.items() if name not in NOT_EXPORTED}


def save_lightning(module: Any, out: Path) -> None:
    """Through a Trainer, so that the file is exactly what this Lightning version reads."""
    import lightning.pytorch as pl

    trainer = pl.Trainer(
        accelerator="cpu",
        devices=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.strategy.connect(module)
    trainer.save_checkpoint(out, weights_only=True)


def task_module(config: Path) -> Any:
    """The module of a run of `dd-lightning launch`; None of any other run."""
    if not config.is_file():
        return None
    import yaml

    values = yaml.safe_load(config.read_text()) or {}
    if "task" not in values:
        return None
    from hydra.utils import instantiate

    return instantiate(values["task"]["module"], _convert_="all")


def save_tensors(tensors: Mapping[str, Tensor], out: Path, form: str) -> None:
    """Raises ValueError where safetensors is missing."""
    if form == "state_dict":
        torch.save(dict(tensors), out)
        return
    try:
        from safetensors.torch import save_file
    except ImportError as error:
        raise ValueError(
            "--format is 'safetensors', whose package is missing: pip install 'dd-lightning[kit]'"
        ) from error
    # copies: the format refuses tensors that share memory, as tied ones do
    save_file({name: value.detach().clone() for name, value in tensors.items()}, out)


def _parser() -> OneLineParser:
    parser = OneLineParser(prog="dd-lightning export", description=__doc__)
    add = parser.add_argument
    add("run", type=Path, help="folder of the run, or RUN/syncer/step-<epoch>-<merges>.ckpt")
    add("--out", type=Path, help="file to write; default: beside the checkpoint")
    add("--cut", metavar="ID", help="of `dd-lightning checkpoint`; default: the newest checkpoint")
    add("--format", choices=[*SUFFIXES], default="lightning")
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--learner", type=Path, metavar="FILE", help="a learner's own checkpoint")
    which.add_argument("--module", help="dotted path of a LightningModule built without arguments")
    add("--trust", action="store_true", help="load --learner although it holds classes")
    add("--json", action="store_true", help="print one JSON object")
    return parser


def main(argv: list[str]) -> int:
    """Export; print what was written."""
    arguments = _parser().parse_args(argv)
    files, form = find_checkpoints(arguments.run, arguments.cut), arguments.format
    parts = [read_checkpoint(file) for file in files]
    theta = put_together(parts)
    for sentence in doubts(parts, theta):
        print(f"warning: {sentence}", file=sys.stderr)
    file = files[0]
    beside = file if len(files) == 1 and arguments.cut is None else arguments.run / file.name
    out = arguments.out or beside.with_name(f"{file.stem}-exported{SUFFIXES[form]}")
    out.parent.mkdir(parents=True, exist_ok=True)
    sys.path.append(os.getcwd())  # the project's own modules, as for `python -m`
    tensors, checkpoint, module = theta.whole, None, None
    if arguments.learner is not None:
        checkpoint = from_learner(arguments.learner, theta, arguments.trust)
        tensors = checkpoint["state_dict"]
    elif arguments.module is not None:
        module = build("--module", import_class("--module", arguments.module), {})
    else:
        folder = file.absolute().parent.parent if arguments.cut is None else arguments.run
        module = task_module(folder / "config.yaml")
    if module is not None:
        load_theta(module, tensors)
        tensors = module.state_dict()
    if form != "lightning":
        save_tensors(tensors, out, form)
    elif checkpoint is not None:
        torch.save(checkpoint, out)
    elif module is not None:
        save_lightning(module, out)
    else:
        raise ValueError(_NEEDED)
    written = {
        "checkpoint": ", ".join(map(str, files)),
        "out": str(out),
        "format": form,
        "tensors": len(tensors),
        "parameters_sha256": parameters_sha256(theta.parameters),
    }
    if arguments.json:
        print(json.dumps(written, indent=1))
    else:
        print(f"{out}: {written['tensors']} tensors from {written['checkpoint']}")
    return 0
