"""Lists every place where dd_lightning changes another library beyond that library's hooks.

docs/architecture.md has the same table, and a test compares both with the source.
"""

from __future__ import annotations

from typing import NamedTuple


class Patch(NamedTuple):
    """One change: what is replaced, for how long, why, and by which file of this package."""

    what: str
    lasts: str
    reason: str
    file: str


FROM_STRATEGY = "once our strategy is made"
FIT = "during a fit"
OBJECT = "in a learner's object"
PATCHES = (
    Patch(
        "the import of Lightning's `strategies`",
        "from `import torch` on",
        "It registers the name `decoupled_diloco`.",
        "registration.py",
    ),
    Patch(
        "`Trainer.log_dir`",
        FROM_STRATEGY,
        "Copies of a script get their own folders.",
        "learner/loops/trainer_folders.py",
    ),
    Patch(
        "`_parse_ckpt_path`, `_restore_modules_and_callbacks`",
        FROM_STRATEGY,
        "`ckpt_path` finds the learner's own checkpoint.",
        "learner/loops/trainer_folders.py",
    ),
    Patch(
        "`pl_load`",
        FROM_STRATEGY,
        "`load_from_checkpoint` finds what this process has saved as a learner.",
        "learner/loops/trainer_folders.py",
    ),
    Patch(
        "a logger's version, and `dirpath`",
        OBJECT,
        "Copies of a script get their own folders.",
        "learner/folders.py",
    ),
    Patch(
        "the strategy's class",
        OBJECT,
        "It inherits from the inner strategy.",
        "learner/strategy.py",
    ),
    Patch(
        "the default `checkpoint_io`",
        OBJECT,
        "A checkpoint is written without a copy in memory.",
        "learner/hooks.py",
    ),
    Patch(
        "`trainer.callbacks`, and the module's `log`",
        FIT,
        "The learner acts first and last, and `validate_global` renames metrics.",
        "learner/loops/trainer_global.py",
    ),
    Patch(
        "`prepare_data`",
        "for one call",
        "Copies of a script take turns, or skip the hook.",
        "learner/data/preparing.py",
    ),
    Patch(
        "an audit hook, the writer of `torch.save`, and the start of spawned workers",
        "during `prepare_data`",
        "Other copies pause only if the hook overwrites a file.",
        "learner/data/overwrites.py",
    ),
    Patch(
        "the classes of three loops, and `lr_scheduler_step`",
        FIT,
        "The end and the schedulers follow the run.",
        "learner/loops/trainer_loops.py",
    ),
    Patch(
        "the Trainer's counters",
        "for one call",
        "A replayed scheduler sees the step that it replays.",
        "learner/loops/trainer_schedules.py",
    ),
    Patch(
        "`current_epoch`",
        OBJECT,
        "A late learner begins in the run's epoch.",
        "learner/loops/trainer_late.py",
    ),
    Patch(
        "FSDP1's `clip_grad_by_norm`",
        OBJECT,
        "Lightning's plugin refuses to clip by norm.",
        "learner/inner.py",
    ),
    Patch(
        "`randperm` of `random_split`",
        "inside `with Learner`",
        "All learners hold out the same samples.",
        "learner/data/randomness.py",
    ),
    Patch(
        "the seeds of samplers",
        OBJECT,
        "Learners draw different batches.",
        "learner/data/randomness.py",
    ),
    Patch(
        "the class of a `DataLoader` with a length",
        "while a learner trains",
        "A restarted learner goes on at its next batch.",
        "learner/data/watched.py",
    ),
    Patch(
        "the counters of epochs and batches",
        OBJECT,
        "A restarted Trainer goes on at its next batch.",
        "learner/loops/trainer_place.py",
    ),
    Patch(
        "the stages of a webdataset",
        OBJECT,
        "Learners read different shards.",
        "learner/data/tar_shards.py",
    ),
    Patch(
        "a step hook on all optimizers",
        "once a learner trains",
        "It notices an optimizer that the learner was not given.",
        "learner/optimizers.py",
    ),
    Patch(
        "Fabric's `rank_zero_first`, `convert_input` and `checkpoint_io`, and a loader's class",
        OBJECT,
        "Fabric has no hooks for downloads, forward passes and epochs, and no safe save.",
        "learner/loops/fabric.py",
    ),
    Patch(
        "Hugging Face's `train`, `get_train_dataloader` and `ignore_data_skip`",
        OBJECT,
        "The learner gets its own checkpoint and data.",
        "learner/loops/huggingface.py",
    ),
    Patch(
        "`save_pretrained` inside a sentence-transformers model",
        "for one call",
        "Its files are packed without the weights.",
        "hub_models/pretrained_files.py",
    ),
    Patch(
        "the caller's variables, which are only read",
        "for one call",
        "Fabric and Hugging Face's Trainer do not pass themselves to hooks.",
        "learner/wrappers.py",
    ),
    Patch(
        "`sys.excepthook`, the handlers of SIGTERM and SIGHUP, and the `launch` of spawned ranks",
        "once a learner trains",
        "The learner leaves its run in order.",
        "learner/process/stopping.py",
    ),
    Patch(
        "`Process.start` of `multiprocessing`, and the signal handlers of a loader's workers",
        "once `dd_lightning.learner` is imported, or from `import torch` on if `DD_SYNCER` is set",
        "The workers outlive a SIGTERM to all processes, so that the learner can save.",
        "learner/process/workers.py",
    ),
    Patch(
        "`sys.excepthook`",
        "after a refusal",
        "A missing syncer is reported in one line.",
        "learner/errors.py",
    ),
)
