"""The files that belong to a Hugging Face model beside its weights.

At a learner the libraries write them, and `pack` makes one archive of them. The syncer keeps that,
and `export` reads it as `ModelFiles`. It holds no code and no pickle.
"""

from __future__ import annotations

import contextlib
import functools
import io
import json
import logging
import tempfile
import zipfile
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Any

from torch import Tensor, nn

from dd_lightning.algorithm.fragments import canonical_name
from dd_lightning.errors import SettingError
from dd_lightning.hub_models.pretrained import find_pretrained
from dd_lightning.protocol.model.model_files import MOST_FILES_BYTES

log = logging.getLogger(__name__)

INDEX = "dd_lightning.json"  # in the archive, and not in the export
ROWS = "dd_lightning.rows"  # likewise
SUFFIXES = (".json", ".txt", ".model", ".jinja", ".spm", ".codes", ".tiktoken", ".tokenizer")
MOST_WHOLE_BYTES = 4 << 20  # of a resized embedding; of a larger one only the new rows travel
MOST_UNPACKED_BYTES = 16 * MOST_FILES_BYTES


def pack(module: nn.Module, tokenizer: Any) -> bytes:
    """Return an archive of the module's model files, or b"" if there is nothing to send.

    A failure here must not end the training: it is logged, and the export names what it lacks.
    """
    if not find_pretrained(module):
        return b""
    try:
        with tempfile.TemporaryDirectory() as folder:
            return _pack(module, tokenizer, Path(folder))
    except Exception as error:  # whatever a library raises when it saves
        log.warning("an export will lack the model's files, such as its tokenizer: %r", error)
        return b""


def _pack(module: nn.Module, tokenizer: Any, folder: Path) -> bytes:
    from safetensors.torch import save

    folders = _save_sentence_model(module, folder)
    if tokenizer is not None and not folders:
        tokenizer.save_pretrained(folder)
    files = {
        path.relative_to(folder).as_posix(): path for path in folder.rglob("*") if path.is_file()
    }
    rows = dict(_added_rows(module))
    if not files and not rows:
        return b""
    left_out = sorted(name for name in files if not _is_allowed(name))
    data = io.BytesIO()
    with zipfile.ZipFile(data, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr(INDEX, json.dumps({"folders": folders, "left_out": left_out}))
        archive.writestr(ROWS, save(rows))
        for name in sorted(files.keys() - left_out):
            archive.writestr(name, files[name].read_bytes())
    if data.tell() > MOST_FILES_BYTES:
        raise ValueError(f"they have {data.tell() >> 20} MiB; allowed: {MOST_FILES_BYTES >> 20}")
    return data.getvalue()


def _save_sentence_model(module: nn.Module, folder: Path) -> dict[str, str]:
    """Save the module's sentence-transformers model, if any, into `folder` without its weights.

    Returns:
        The subfolder in which each submodule's weights belong, by the prefix of its tensor names.
    """
    outer: Any = next(filter(_is_sentence_model, module.modules()), None)
    folders: dict[str, str] = {}
    if outer is None:
        return folders

    def note(prefix: str, path: Any, *_: Any, **__: Any) -> None:
        folders[prefix] = Path(path).relative_to(folder).as_posix()

    writers = [
        (prefix, model, "save_pretrained") for prefix, model in find_pretrained(module).items()
    ]
    for path, child in module.named_modules():
        if hasattr(child, "save_torch_weights"):
            writers.append((canonical_name(f"{path}.x")[:-1], child, "save_torch_weights"))
    with contextlib.ExitStack() as undo:
        for prefix, writer, method in writers:
            vars(writer)[method] = functools.partial(note, prefix)
            undo.callback(vars(writer).pop, method)
        outer.save(str(folder), create_model_card=False)
    return folders


def _is_sentence_model(module: nn.Module) -> bool:
    libraries = {kind.__module__.partition(".")[0] for kind in type(module).__mro__}
    return (
        "sentence_transformers" in libraries
        and isinstance(module, nn.Sequential)
        and hasattr(module, "save_pretrained")
    )


def _added_rows(module: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Yield the added rows of frozen embeddings that were resized below an adapter.

    Nothing else stores these rows. Small embeddings are yielded whole, and sharded ones are left
    out.
    """
    for prefix, model in find_pretrained(module).items():
        before = former_vocabulary(model) if getattr(model, "peft_config", None) else None
        if not before:
            continue
        for name, (_, tensor) in embeddings_of(model).items():
            if type(tensor) is nn.Parameter and not tensor.requires_grad and not tensor.is_meta:
                first = 0 if tensor.nbytes <= MOST_WHOLE_BYTES else before
                yield prefix + name, tensor.detach()[first:].to("cpu", copy=True).contiguous()


def former_vocabulary(model: Any) -> int | None:
    """Return the vocabulary size of the model's source, if it is known and has changed since."""
    config = getattr(model, "config", None)
    if not getattr(model, "name_or_path", "") or not hasattr(config, "get_text_config"):
        return None
    try:
        source = type(model.config).from_pretrained(model.name_or_path, local_files_only=True)
    except (OSError, ValueError):
        return None
    before, now = (
        getattr(config.get_text_config(), "vocab_size", None) for config in (source, model.config)
    )
    return None if before == now else before


def embeddings_of(model: Any) -> dict[str, tuple[str, Tensor]]:
    """Return the base model's parameters that have a row for each token, by name.

    Each comes with the name of the method that returns its layer.
    """
    found: dict[int, str] = {}
    for method in ("get_output_embeddings", "get_input_embeddings"):
        with contextlib.suppress(AttributeError, NotImplementedError):  # it has no such layer
            found |= {id(parameter): method for parameter in getattr(model, method)().parameters()}
    return {
        canonical_name(name): (found[id(parameter)], parameter)
        for name, parameter in model.named_parameters()
        if id(parameter) in found and model.peft_config.keys().isdisjoint(name.split("."))
    }


def _is_inside(name: str) -> bool:
    path = PurePosixPath(name)
    return not path.is_absolute() and ".." not in path.parts and not set(name) & set("\\:")


def _is_allowed(name: str) -> bool:
    return _is_inside(name) and name.endswith(SUFFIXES)


class ModelFiles:
    """The files in an archive made by `pack`, which may be empty.

    Attributes:
        folders: if the model has several parts, each part's weights folder, by tensor prefix.
        left_out: names of the files that did not travel.
        rows: the last rows of resized embeddings, by name.

    Raises:
        SettingError: the archive is damaged, or has what `pack` never puts into one.
    """

    def __init__(self, data: bytes) -> None:
        self.folders: dict[str, str] = {}
        self.left_out: list[str] = []
        self.rows: dict[str, Tensor] = {}
        self._files: dict[str, bytes] = {}
        try:
            if data:
                self._read(zipfile.ZipFile(io.BytesIO(data)))
        except (zipfile.BadZipFile, KeyError, ValueError) as error:
            raise SettingError(
                f"the model's files that a learner has sent cannot be used ({error}); --format "
                "safetensors exports the weights alone."
            ) from error

    def _read(self, archive: zipfile.ZipFile) -> None:
        from safetensors.torch import load

        if sum(entry.file_size for entry in archive.infolist()) > MOST_UNPACKED_BYTES:
            raise ValueError(f"they are larger than {MOST_UNPACKED_BYTES >> 20} MiB")
        self._files = {name: archive.read(name) for name in archive.namelist()}
        index = json.loads(self._files.pop(INDEX))
        self.rows = load(self._files.pop(ROWS))
        self.folders = index["folders"]
        self.left_out = index["left_out"]
        wrong = [name for name in self._files if not _is_allowed(name)]
        wrong += [folder for folder in self.folders.values() if not _is_inside(folder)]
        if wrong:
            raise ValueError(f"{wrong[0]!r} is no data inside the folder")

    def write(self, out: Path) -> bool:
        """Write the files into a folder. Returns whether there are any."""
        for name, content in self._files.items():
            (out / name).parent.mkdir(parents=True, exist_ok=True)
            (out / name).write_bytes(content)
        return bool(self._files)
