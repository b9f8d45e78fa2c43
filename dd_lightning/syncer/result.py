"""The file with a run's result (`protocol/model/result.py`): a line about it, and then its bytes.

The file grows as the parts arrive. So an upload that was cut off leaves a file that `export`
refuses, where it would else take the merged weights for the script's model.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from dd_lightning.checksums import sealed, unsealed
from dd_lightning.errors import SettingError
from dd_lightning.files import write_atomically
from dd_lightning.protocol.actions import ResultHead, StoreResult
from dd_lightning.protocol.messages import Extra
from dd_lightning.protocol.model.result import has_trained_most, merged_tokens
from dd_lightning.protocol.run_parts import Tokens
from dd_lightning.syncer.folder import RESULT
from dd_lightning.transport.result import unpack

MOST_HEAD_BYTES = 4096


def store_result(folder: Path, part: StoreResult) -> None:
    """Begin the file anew, or add to it. Raises OSError."""
    if part.head is not None:
        write_atomically(folder / RESULT, sealed(msgspec.json.encode(part.head)) + b"\n")
        return
    with open(folder / RESULT, "ab") as file:
        file.write(part.data)
        if part.is_last:
            file.flush()
            os.fsync(file.fileno())


def read_result(
    folder: Path, core: Mapping[str, Any]
) -> tuple[str, list[Extra], dict[str, Any]] | None:
    """Return the learner, records and values of the result that belongs to a checkpoint, if any.

    Args:
        core: the syncer's state in that checkpoint.

    Raises:
        SettingError: the result is incomplete or damaged.
    """
    path = folder / RESULT
    if not path.is_file():
        return None
    try:
        with path.open("rb") as file:
            line = file.readline(MOST_HEAD_BYTES).removesuffix(b"\n")
            head = msgspec.json.decode(unsealed(line), type=ResultHead)
            if not _belongs(head, core):
                return None
            return head.learner, *unpack(file, path.stat().st_size - file.tell())
    except (ValueError, msgspec.DecodeError) as error:
        raise SettingError(
            f"{path}, the model that a learner's `fit` has left, is incomplete or damaged. Wait "
            "until that learner has ended, or give `export` --merged for the merged weights."
        ) from error


def _belongs(head: ResultHead, core: Mapping[str, Any]) -> bool:
    """A result is void once its learner trains on or is overtaken, or a resumed run merges."""
    tokens = Tokens()
    tokens.restore(core)
    fragments = len(core["versions"])
    return (
        head.run_id == core["run_id"]
        and (head.epoch == core["epoch"] or head.merges == core["merges"])
        and head.tokens == merged_tokens(tokens, head.learner, fragments)
        and has_trained_most(tokens, head.learner, core["finished"], fragments)
    )
