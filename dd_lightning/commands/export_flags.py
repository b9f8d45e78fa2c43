"""Write a run's global model as a file or folder that loads without dd_lightning.

`--format lightning` (default) is what `Module.load_from_checkpoint` reads. It needs the
hyperparameters, from a checkpoint that a learner wrote or from the module itself. `safetensors` and
`state_dict` need neither. `hf` writes a folder that `from_pretrained` loads, or an adapter for
PEFT, if the module holds such a model. Whatever the export lacks of the learners' model is named.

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
    add("run", help="folder of the run, or RUN/syncer/step-<epoch>-<merges>.ckpt")
    add("--out", help="file or folder to write; default: beside the checkpoint")
    add("--cut", metavar="ID", help="of `dd-lightning checkpoint`; default: the newest checkpoint")
    add("--step", type=int, metavar="N", help="the newest checkpoint at or before this step")
    add("--best", action="store_true", help="the checkpoint with a task's lowest validation loss")
    add("--allow-mixed", action="store_true", help="of several syncers, take each one's newest")
    add("--format", choices=[*SUFFIXES, *FOLDERS], default="lightning", help="see above")
    add("--strip-prefix", metavar="NAME", default="", help="only this submodule, without its name")
    add("--tied-once", action="store_true", help="one name for tied weights, for `load_model`")
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--learner", metavar="FILE", help="a learner's own checkpoint")
    which.add_argument("--module", help="dotted path of a module built without arguments")
    which.add_argument("--run", dest="folder", help="where config.yaml is, of a moved checkpoint")
    add("--trust", action="store_true", help="load --learner although it holds classes")
    add("--json", action="store_true", help="print one JSON object")
    return parser
