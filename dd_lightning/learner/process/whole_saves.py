"""Makes the files of `torch.save` appear whole in a learner's process.

Every learner is rank 0 of its own job, and all reach a step at about the same time. So copies of a
script that share a disk write one file at once, which would leave parts of each in it.
"""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch

from dd_lightning.files import appearing, remove_partials

ABANDONED_S = 600.0  # without a write, after which a temporary file is a killed writer's
LONGEST_NAME = 230  # bytes, which leave room for the ending of a temporary name


@functools.cache
def make_saves_whole() -> None:
    """Let `torch.save` write under a temporary name from now on, also after the training."""
    owner: Any = torch.serialization
    owner._open_zipfile_writer = functools.partial(_writer, owner._open_zipfile_writer)


@contextlib.contextmanager
def _writer(plain: Callable[[Any], Any], target: Any) -> Iterator[Any]:
    with _place(target) as place, plain(place) as writer:
        yield writer


@contextlib.contextmanager
def _place(target: Any) -> Iterator[Any]:
    path = Path(os.path.realpath(target)) if isinstance(target, str | os.PathLike) else None
    if path is None or not _is_replaceable(path):
        yield target
        return
    with appearing(path, fsync=False) as partial:
        if path.exists():
            remove_partials(path, ABANDONED_S)
            partial.touch()
            shutil.copymode(path, partial)
        yield str(partial)


def _is_replaceable(path: Path) -> bool:
    """An empty file is a device's or `tempfile`'s, which the script may read through its handle."""
    if len(os.fsencode(path.name)) > LONGEST_NAME:
        return False
    is_whole_file = path.is_file() and path.stat().st_size > 0 and os.access(path, os.W_OK)
    return (is_whole_file or not path.exists()) and os.access(path.parent, os.W_OK)
