"""Makes one run of what several syncers stored before 0.9.0.

Each of them had a core and an event log of its own, and saved its fragments by itself into
`shard-K-of-N/syncer/`. `load_whole` finds the files that belong together, and makes one checkpoint
of them in memory. A resume saves that with `convert`, and the run is then like any other.

The further syncers' files become the parts as they are. Tables by fragment are interleaved, and
what concerns the whole run is the first syncer's.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import math
import re
import secrets
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path
from typing import Any

from dd_lightning.checksums import is_sound
from dd_lightning.errors import SettingError
from dd_lightning.stored.checkpoint import (
    STATE_KEY,
    State,
    WholeCheckpoint,
    load_checked,
    load_checkpoint,
    part_files,
)

APART = 0.1  # parts whose tokens differ by this share, and by several rounds, have disagreed
ROUNDS_APART = 3
BY_FRAGMENT = ("versions", "contains", "lines", "line_tokens")
OF_ONE_FILE = ("cut", "snapshot", "replaced", "step_tolerance", "snapshot_steps")
TRAINED = ("parameter", "embedding", "head")
NOT_GATHERED = (
    "{folder} has no checkpoint. This run is from before dd-lightning 0.9.0, when each syncer kept "
    "its part by itself. Copy that folder from its machine to this place, or give the run's "
    "--mirror. That is needed only once."
)


def load_whole(
    first: Path,
    at_most: int | None = None,
    names: Sequence[str] = (),
    allows_mixed: bool = False,
) -> WholeCheckpoint:
    """Load the checkpoint that a file of the first syncer stands for. Raises SettingError.

    Args:
        at_most: the file was chosen as the newest at or before this step.
        names: the file was chosen by the first of these names; the others are further syncers'.
        allows_mixed: the parts may be of different steps.
    """
    contents = load_checked(first, with_tensors=False)
    core = contents[STATE_KEY]["core"]
    count = count_apart(core)
    if count == 1:
        if len({Path(name).name for name in names}) > 1:
            raise SettingError(f"--to-checkpoint has {len(names)} names; allowed: one.")
        return WholeCheckpoint(first, contents, part_files(first, core.get("parts", ())))
    folders = _folders_beside(first, count)
    if first.parent.name in ("cuts", "best"):
        return _as_one(_of_the_same_name(first, folders))
    if names:
        return _as_one(_named(first, folders, names, allows_mixed))
    histories = _histories(folders)
    newest = [_newest(history, at_most) for history in histories]
    chosen = newest if allows_mixed and all(newest) else _choose_common(histories, at_most)
    whole = _as_one([folder / name for folder, name in zip(folders, chosen, strict=True)])
    if at_most is None and chosen != newest:
        steps = [history[name].step for history, name in zip(histories, newest, strict=True)]
        whole.doubts.append(
            f"the model is of step {histories[0][chosen[0]].step}, the newest that all syncers "
            f"have saved; their own newest are of the steps {steps}."
        )
    return whole


def convert(first: Path, epoch: int, mirror: Any = None) -> str:
    """Save the checkpoint that a run resumes from, unless its file has today's form.

    Args:
        first: the newest sound file of the first syncer, whose lock the caller holds, or its file
            of a distributed checkpoint.
        epoch: the least start number that is still free.
        mirror: the first syncer's `Mirror`, beside which the others had theirs.

    Returns:
        What to tell the operator; "" if nothing had to be done.
    """
    count = count_apart(load_checked(first, with_tensors=False)[STATE_KEY]["core"])
    if count == 1:
        return ""
    cut = first.stem if first.parent.name == "cuts" else None
    folders = _folders_beside(first, count)
    for index, folder in enumerate(folders if mirror else ()):
        mirror.beside(f"shard-{index}-of-{count}").fetch_missing(folder.parent, cut)
    whole = load_whole(first)
    core = whole.core
    core["epoch"] = max(epoch, core["epoch"] + 1)
    if cut is not None:
        core["lineage_epoch"] = core["epoch"]  # what learners have trained since is undone
    whole.save(folders[0])
    said = (
        f"the syncers' checkpoints of step {core['progress']} are from before 0.9.0, and now one."
    )
    return " ".join([said, *whole.doubts])


def count_apart(core: Mapping[str, Any]) -> int:
    """Return how many syncers have saved by themselves what belongs to this state; 1 today."""
    return 1 if "parts" in core else int((core["config"].get("shard") or "0/1").partition("/")[2])


# --- Which files belong together ------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SavedStep:
    """Says at which point of the run one syncer has saved its part of the model.

    Attributes:
        tolerance: by how many steps another syncer's part may differ. It is 0 for a periodic
            checkpoint. For any other, as at a stop, it is about `sync_every`, which is also how far
            the fragments of a single syncer are apart.
        is_mixed: after an outage only some of its fragments had caught up, so it fits no other.
        finished_by: identifies the last work of the learners, if all of them had finished.
    """

    step: int
    tolerance: int = 0
    is_mixed: bool = False
    finished_by: str = ""

    @classmethod
    def of(cls, core: Mapping[str, Any]) -> SavedStep:
        """Read it from the core's state."""
        last = core["accounts"] if core["finished"] and not core["training"] else ()
        return cls(
            core["progress"],
            core.get("step_tolerance", core["config"]["algorithm"]["sync_every"]),
            core.get("is_mixed", False),
            " ".join(sorted(f"{account['incarnation']}:{account['odometer']}" for account in last)),
        )


def are_of_one_step(parts: Sequence[SavedStep]) -> bool:
    """Return whether these checkpoints, one of each syncer, form one model."""
    if parts[0].finished_by and len({part.finished_by for part in parts}) == 1:
        return True
    steps = [part.step for part in parts]
    is_near = max(steps) - min(steps) <= min(part.tolerance for part in parts)
    return is_near and not any(part.is_mixed for part in parts)


def common_checkpoint[Key](
    histories: Sequence[Mapping[Key, SavedStep]], at_most: int | None = None
) -> list[Key] | None:
    """Return the key of each syncer's part of the newest common checkpoint, or None.

    Args:
        histories: the checkpoints of each syncer, newest first.
        at_most: only checkpoints at or before this step count.
    """
    allowed = [_up_to(history, at_most) for history in histories]
    if not all(allowed):
        return None
    for key, first in allowed[0].items():
        keys = [key, *(_nearest(history, first) for history in allowed[1:])]
        if are_of_one_step([history[key] for history, key in zip(allowed, keys, strict=True)]):
            return keys
    return None


def _up_to[Key](history: Mapping[Key, SavedStep], step: int | None) -> dict[Key, SavedStep]:
    return {key: saved for key, saved in history.items() if step is None or saved.step <= step}


def _newest(history: Mapping[str, SavedStep], at_most: int | None) -> str:
    return next(iter(_up_to(history, at_most)), "")


def _nearest[Key](history: Mapping[Key, SavedStep], wanted: SavedStep) -> Key:
    def distance(key: Key) -> tuple[bool, bool, int]:
        saved = history[key]
        fits = are_of_one_step([wanted, saved])
        return not fits, saved.finished_by != wanted.finished_by, abs(saved.step - wanted.step)

    return min(history, key=distance)


def _choose_common(histories: Sequence[Mapping[str, SavedStep]], at_most: int | None) -> list[str]:
    """Return the names of the newest common checkpoint's files.

    Raises:
        SettingError: there is none, or only the initial weights although all have later ones.
    """
    names = common_checkpoint(histories, at_most)
    steps = [
        sorted({saved.step for saved in _up_to(history, at_most).values()}) for history in histories
    ]
    if names is not None and (histories[0][names[0]].step or not all(map(any, steps))):
        return names
    listed = "; ".join(f"syncer {index} has {held or 'none'}" for index, held in enumerate(steps))
    raise SettingError(
        f"the syncers have no trained checkpoint of a common step ({listed}). To combine parts of "
        "different steps all the same, give `dd-lightning export` or `dd-lightning rollback` "
        "--allow-mixed."
    )


def _of_the_same_name(first: Path, folders: Sequence[Path]) -> list[Path]:
    """Return the files of a distributed checkpoint, or of the best one."""
    files = [folder / first.parent.name / first.name for folder in folders]
    if first.parent.name == "best" and not all(map(Path.exists, files)):
        return _named(first, folders, [first.name], allows_mixed=False)
    for folder, file in zip(folders, files, strict=True):
        if not file.with_suffix(".json" if first.parent.name == "cuts" else ".ckpt").exists():
            raise SettingError(NOT_GATHERED.format(folder=folder.parent))
    return files


def _named(
    first: Path, folders: Sequence[Path], names: Sequence[str], allows_mixed: bool
) -> list[Path]:
    """Return the files of these names. For a single name, the others' nearest ones are taken."""
    if len(names) == 1:
        wanted = SavedStep.of(_core_of(first))
        names = [first.name, *(_nearest(history, wanted) for history in _histories(folders[1:]))]
    if len(names) != len(folders):
        raise SettingError(f"--to-checkpoint has {len(names)} names; allowed: 1 or {len(folders)}.")
    files = [first]
    for folder, name in zip(folders[1:], (Path(name).name for name in names[1:]), strict=True):
        found = [file for file in (folder / name, folder / "undone" / name) if is_sound(file)]
        if not found:
            raise SettingError(f"--to-checkpoint names {name}, but {folder} has no sound one.")
        files.append(found[0])
    saved = [SavedStep.of(_core_of(file)) for file in files]
    if not (allows_mixed or are_of_one_step(saved)):
        raise SettingError(
            f"--to-checkpoint names parts of the steps {[part.step for part in saved]}, which "
            "were not saved together; allowed: parts of one step, as --to-step finds them. To "
            "combine these all the same, add --allow-mixed."
        )
    return files


def _folders_beside(first: Path, count: int) -> list[Path]:
    """Return the `syncer/` folder of each syncer, given a file in or below that of the first."""
    folder = (
        first.parent.parent if first.parent.name in ("cuts", "best", "undone") else first.parent
    )
    own = folder.parent if folder.parent.name else folder.absolute().parent
    run = own.parent if own.name == f"shard-0-of-{count}" else own
    return [folder, *(run / f"shard-{index}-of-{count}" / "syncer" for index in range(1, count))]


def _histories(folders: Sequence[Path]) -> list[dict[str, SavedStep]]:
    """Return the readable parts in each folder by file name, newest first."""
    histories = []
    for folder in folders:
        history = {}
        for file in sorted(_checkpoints_in(folder), key=_number_of, reverse=True):
            with contextlib.suppress(FileNotFoundError):  # a live syncer has thinned it out
                if saved := _read_step(file, file.stat().st_mtime_ns):
                    history[file.name] = saved
        if not history:
            raise SettingError(NOT_GATHERED.format(folder=folder.parent))
        histories.append(history)
    return histories


def _checkpoints_in(folder: Path) -> list[Path]:
    return [file for file in folder.glob("*") if re.fullmatch(r"step-\d+-\d+\.ckpt", file.name)]


def _number_of(file: Path) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", file.name)]


@functools.lru_cache(maxsize=4096)
def _read_step(file: Path, _written_ns: int) -> SavedStep | None:
    """Return None for a damaged file, and for a checkpoint of today."""
    if not is_sound(file, with_tensors=False) or count_apart(core := _core_of(file)) == 1:
        return None
    return SavedStep.of(core)


def _core_of(file: Path) -> State:
    core: State = load_checkpoint(file)[STATE_KEY]["core"]
    return core


# --- One checkpoint of them -----------------------------------------------------------------------


def _as_one(files: Sequence[Path]) -> WholeCheckpoint:
    """Join the syncers' files. A distributed checkpoint becomes an ordinary one, since its rounds
    were each syncer's own."""
    loaded = [load_checked(file, with_tensors=False) for file in files]
    states = [contents[STATE_KEY] for contents in loaded]
    cores = [state["core"] for state in states]
    if len(runs := {core["run_id"] for core in cores}) > 1:
        raise SettingError(f"the syncers' checkpoints are of different runs: {sorted(runs)}.")
    layout, elements = _joined_layout([state["layout"] for state in states])
    core = _joined_core(cores, elements) | {"fingerprint": layout["fingerprint"]}
    # No syncer has begun a later start than its folder's checkpoints say.
    folders = _folders_beside(files[0], len(files))
    starts = (_number_of(file)[0] for folder in folders for file in _checkpoints_in(folder))
    core["epoch"] = max(core["epoch"], *starts, 0)
    stem = f"{core['epoch']}-{core['merges']}-{secrets.token_hex(4)}"
    core["parts"] = [f"{stem}.{index}.ckpt" for index in range(1, len(files))]
    guard = {
        fragment * len(files) + index: history
        for index, state in enumerate(states)
        for fragment, history in state["guard"].items()
    }
    state = states[0] | {"core": core, "guard": guard, "layout": layout}
    state.pop("held", None)
    contents = loaded[0] | {STATE_KEY: state}
    return WholeCheckpoint(files[0], contents, [*files[1:]], _disagreements(cores))


def _joined_layout(layouts: Sequence[Mapping[str, Any]]) -> tuple[State, list[int]]:
    """Return the layout with all fragments, and the trained elements of each."""
    first = layouts[0]
    fragments = interleaved([layout["fragments"] for layout in layouts])
    tensors = {tensor["name"]: tensor for tensor in first["tensors"]}
    rows = []
    elements = [0] * len(fragments)
    for index, names in enumerate(fragments):
        for name in sorted(names):
            shape, kind = list(tensors[name]["shape"]), tensors[name]["kind"]  # a pair
            if kind in TRAINED:
                kind = "average" if name in first["averaged"] else "rule"
                elements[index] += math.prod(shape)
            rows.append((name, shape, kind, index))
    fingerprint = hashlib.sha256(json.dumps(rows, separators=(",", ":")).encode()).hexdigest()[:16]
    return {**first, "fragments": fragments, "fingerprint": fingerprint}, elements


def _joined_core(cores: Sequence[Mapping[str, Any]], elements: Sequence[int]) -> State:
    """Return the state of one core that has all fragments, given that of each syncer."""
    count = len(cores)
    state = deepcopy({key: value for key, value in cores[0].items() if key not in OF_ONE_FILE})
    state |= {key: interleaved([core[key] for core in cores]) for key in BY_FRAGMENT}
    state["records_epoch"] = state.get("records_epoch", state["epoch"])
    for key in ("epoch", "rollbacks", "rollback_epoch", "lineage_epoch", "forgotten_generation"):
        state[key] = max(core[key] for core in cores)
    state["merges"] = sum(core["merges"] for core in cores)
    state["next_round"] = 1 + sum(core["next_round"] - 1 for core in cores)
    # Round r is due when C·P >= r·H + offset, so the next one is due H/P steps from now.
    sync_every = state["config"]["algorithm"]["sync_every"]
    state["offset"] = state["clock"] * len(elements) - (state["next_round"] - 1) * sync_every
    state["gaps"] = [
        [fragment * count + index, *lost]
        for index, core in enumerate(cores)
        for fragment, *lost in core["gaps"]
    ]
    if any("fragment_steps" in core for core in cores):
        steps = [core.get("fragment_steps") or _each(core, core["progress"]) for core in cores]
        state["fragment_steps"] = interleaved(steps)
        state["is_mixed"] = any(core.get("is_mixed") for core in cores)
    if not are_of_one_step([SavedStep.of(core) for core in cores]):
        state["progress"] = min(core["progress"] for core in cores)
    tokens = (line[0] * size for line, size in zip(state["line_tokens"], elements, strict=True))
    state["tokens_merged"] = sum(tokens) / sum(elements)
    return state | _joined_learners(cores)


def interleaved(tables: Sequence[Sequence[Any]]) -> list[Any]:
    """Return a table by fragment, given each syncer's. The fragments were dealt out in turn."""
    absent = object()
    turns = zip_longest(*tables, fillvalue=absent)
    return [row for turn in turns for row in turn if row is not absent]


def _each(core: Mapping[str, Any], value: Any) -> list[Any]:
    return [value] * len(core["versions"])


def _joined_learners(cores: Sequence[Mapping[str, Any]]) -> State:
    """Return the tables by learner. A learner that one syncer has found faulty stays so."""
    health: State = {}
    for core in cores:
        for learner, record in core["health"].items():
            records = (health.get(learner, record), record)
            health[learner] = max(
                records, key=lambda record: (bool(record["kept_out"]), record["in_a_row"])
            )
    generations = {
        learner: max(core["generations"].get(learner, 0) for core in cores)
        for learner in cores[0]["generations"]
    }
    accounts = [_joined_account(cores, first, generations) for first in cores[0]["accounts"]]
    past = {learner: _joined_past(cores, learner) for learner in cores[0]["past"]}
    return {"health": health, "generations": generations, "accounts": accounts, "past": past}


def _joined_account(
    cores: Sequence[Mapping[str, Any]], first: Mapping[str, Any], generations: Mapping[str, int]
) -> State:
    """Return one process's account. To a syncer that had none, its tokens are still pending."""
    rows: list[Mapping[str, Any]] = []
    for core in cores:
        own = (row for row in core["accounts"] if row["incarnation"] == first["incarnation"])
        rows.append(next(own, {}))
    account: State = dict(first, closed=all(row.get("closed") for row in rows))
    for key in ("marks", "ends", "merged", "lost", "merged_upto"):
        nothing = None if key == "merged_upto" else 0
        tables = [row.get(key, _each(core, nothing)) for row, core in zip(rows, cores, strict=True)]
        account[key] = interleaved(tables)
    account["fragments"] = len(account["merged"])
    account["odometer"] = max(row.get("odometer", 0) for row in rows)
    if first["generation"] == cores[0]["generations"].get(first["learner"]):  # it is the latest
        account["generation"] = generations[first["learner"]]
    return account


def _joined_past(cores: Sequence[Mapping[str, Any]], learner: str) -> State:
    """Return the sums of a learner's earlier processes, in which no token is pending."""
    rows = [core["past"].get(learner, {}) for core in cores]
    tables = [row.get("merged", _each(core, 0)) for row, core in zip(rows, cores, strict=True)]
    merged = interleaved(tables)
    processed = max(row.get("processed", 0) for row in rows)
    lost = [processed - tokens for tokens in merged]
    return rows[0] | {"merged": merged, "lost": lost, "processed": processed}


def _disagreements(cores: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return a sentence for each way in which the syncers' states are not of one training."""
    said = []
    saved = [SavedStep.of(core) for core in cores]
    if "cut" not in cores[0] and not are_of_one_step(saved):
        said.append(f"the syncers' parts are of different steps: {[part.step for part in saved]}.")
    if len({core["rollbacks"] for core in cores}) > 1:
        said.append("only some of the syncers' parts were rolled back.")
    tokens = [round(core["tokens_merged"]) for core in cores]
    merges = max(1, *(number for core in cores for _, number in core["versions"]))
    if max(tokens) - min(tokens) > max(tokens) * max(APART, ROUNDS_APART / merges):
        listed = ", ".join(f"{count:,}" for count in tokens)
        said.append(f"the syncers' parts hold different training: {listed} tokens.")
    return said
