"""Write a run's trained model as a file or folder that loads without dd_lightning.

`--format lightning` (default) is what `Module.load_from_checkpoint` reads. It needs the
hyperparameters, from a checkpoint that a learner wrote or from the module itself. `safetensors` and
`state_dict` need neither. `hf` writes a folder that `from_pretrained` loads, or an adapter for
PEFT, if the module holds such a model. An export is complete, or nothing is written.

Example:
  dd-lightning export runs/a --format safetensors --out model.safetensors
"""

from __future__ import annotations

from dd_lightning.commands.parsing import OneLineParser

SUFFIXES = {"lightning": ".ckpt", "safetensors": ".safetensors", "state_dict": ".pt"}
FOLDERS = ("hf", "open_clip")


def make_parser() -> OneLineParser:
    parser = OneLineParser(prog="dd-lightning export", description=__doc__)
    add = parser.add_argument
    add("run", help="Give the run's folder, or one of the checkpoints in RUN/syncer.")
    add(
        "--out",
        help="Write to this new file or folder, or replace an earlier export (default: beside the "
        "checkpoint).",
    )
    add(
        "--cut",
        metavar="ID",
        help="Export the distributed checkpoint with this id (default: the newest checkpoint).",
    )
    add(
        "--step", type=int, metavar="N", help="Export the newest checkpoint at or before this step."
    )
    add(
        "--best",
        action="store_true",
        help="Export the checkpoint with a task's lowest validation loss.",
    )
    add(
        "--merged",
        action="store_true",
        help="Export the merged weights, even if `fit` has left others, such as an average.",
    )
    add(
        "--allow-mixed",
        action="store_true",
        help="Where several syncers have saved by themselves, take each one's newest part.",
    )
    add(
        "--format",
        choices=[*SUFFIXES, *FOLDERS],
        default="lightning",
        help="Choose the format (default: %(default)s).",
    )
    add(
        "--strip-prefix",
        metavar="NAME",
        default="",
        help="Export only this submodule, and remove its name from the keys.",
    )
    add(
        "--tied-once",
        action="store_true",
        help="Store tied weights under one name, as safetensors' `load_model` expects.",
    )
    add(
        "--allow-partial",
        action="store_true",
        help="Leave out the tensors whose trained values cannot be had, instead of failing.",
    )
    add(
        "--learner",
        metavar="FILE",
        help="Take the hyperparameters and the large frozen tensors from this checkpoint of a "
        "learner. Any file of torch.save or safetensors will do for the frozen tensors.",
    )
    which = parser.add_mutually_exclusive_group()
    which.add_argument(
        "--module",
        help="Build the module from this dotted path, without arguments, as in train.Model.",
    )
    which.add_argument(
        "--run",
        dest="folder",
        help="Read config.yaml from this folder, if the checkpoint was moved out of its run.",
    )
    add(
        "--trust",
        action="store_true",
        help="Unpickle classes in the file of --learner, which can run code.",
    )
    add("--json", action="store_true", help="Print the result as one JSON object.")
    return parser
