"""Where an export may be written, and how it appears there: whole, and only over an export."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import json
import os
import re
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path

from dd_lightning.commands.export_files import is_exported
from dd_lightning.errors import OutageError, SettingError, some_names, storage_error
from dd_lightning.files import PARTIAL, appearing, sync_folder, taking_turns

DEFAULT_MARK = "-exported"  # follows the checkpoint's name in that of an export without --out
MANIFEST = ".dd_lightning_export.json"  # in a folder: the checksum of each file that was exported
MODEL_CONFIGS = ("config.json", "open_clip_config.json")
# A run writes, or will write, these names in its folder.
OF_A_RUN = re.compile(r"syncer|learners|sites|keys|\..*|.*\.(jsonl?|yaml|html|log|lock)")


def check_place(out: Path, run: Path, inputs: Iterable[str | Path]) -> None:
    """Refuse an `out` that belongs to the run, or to what the run or this command reads.

    Args:
        inputs: paths, or texts that may be paths.
    """
    place = _resolved(out)
    run = _resolved(run)
    is_in_run = (run / "syncer").is_dir() and place.is_relative_to(run)
    top = place.relative_to(run).parts[:1] if is_in_run else ()
    if top and OF_A_RUN.fullmatch(top[0]) and DEFAULT_MARK not in place.name:
        raise _refusal(out, "which the run itself uses")
    for given in map(os.path.expanduser, inputs):
        if not os.path.exists(given) or (os.path.isdir(given) and not _has_entries(given)):
            continue
        path = _resolved(given)
        is_model = any(os.path.isfile(path / name) for name in MODEL_CONFIGS)
        if path.is_relative_to(place) or (is_model and place.parent == path != Path.cwd()):
            raise _refusal(out, f"but {given} is an input of the run or of this command")


@contextlib.contextmanager
def exporting(out: Path, is_folder: bool) -> Iterator[Path]:
    """Yield an empty folder or a file's path, whose content becomes `out` when the block ends.

    A symbolic link at `out` stays, and its target is replaced. Missing parents are made.

    Raises:
        SettingError: `out` holds something that no export wrote, or cannot be replaced in one step.
        StorageError: the folder is full or read-only.
    """
    place = _resolved(out)
    if place.exists() and not (place.is_dir() if is_folder else place.is_file()):
        kind = "folder" if is_folder else "regular file"
        raise SettingError(f"--out is {str(out)!r}; allowed with this --format: a {kind}.")
    fix = f"Name a new folder inside it, such as {out / 'model'}." if is_folder else ""
    fixed = _refusal(out, "a mount point or the working folder, which cannot be replaced", fix)
    if os.path.ismount(place) or Path.cwd().is_relative_to(place):
        raise fixed
    with _naming_errors(out, place, fixed), _parents(place), taking_turns(place):
        _remove_litter(place)
        _check_own(out, place)
        before = _listing(place)

        def check_again() -> None:
            if _listing(place) != before:
                _check_own(out, place)

        with appearing(place, replaces_folder=is_folder, before_rename=check_again) as partial:
            if is_folder:
                partial.mkdir()
                yield partial
                (partial / MANIFEST).write_text(json.dumps(_checksums(partial), indent=1))
            else:
                # safetensors writes a temporary file of its own, which a kill would leave behind.
                scratch = place.with_name(f"{place.name}.00000000{PARTIAL}")
                scratch.mkdir()
                try:
                    yield scratch / "file"
                    partial.touch()
                    shutil.copymode(partial, scratch / "file")
                    (scratch / "file").replace(partial)
                finally:
                    shutil.rmtree(scratch)
            if place.exists():
                shutil.copymode(place, partial)


def _check_own(out: Path, place: Path) -> None:
    """Refuse to replace anything that an export has not written, or that was changed since."""
    if place.is_file() and place.stat().st_size and not is_exported(place):
        raise _refusal(out, "a file without the mark of an export", "Remove it, or use a new name.")
    if not place.is_dir():
        return
    try:
        written = dict(json.loads((place / MANIFEST).read_bytes()))
    except (FileNotFoundError, ValueError, TypeError):
        written = {}
    others = [name for name in _listing(place) if name not in written and name != MANIFEST]
    others = others or [name for name, now in _checksums(place).items() if now != written[name]]
    if others:
        raise _refusal(
            out,
            f"a folder with files that are not an export's ({some_names(others, 3)})",
            "Move them away, or use a new folder.",
        )


def _listing(place: Path) -> dict[str, tuple[int, int]]:
    """Return the size and time of `place` if it is a file, or else of each file below it."""
    if place.is_file():
        paths = [place]
    else:
        paths = [path for path in place.rglob("*") if path.is_symlink() or not path.is_dir()]
    return {
        path.relative_to(place).as_posix(): (path.lstat().st_size, path.lstat().st_mtime_ns)
        for path in paths
    }


def _checksums(folder: Path) -> dict[str, str]:
    found = {}
    for name in sorted(_listing(folder).keys() - {MANIFEST}):
        with open(folder / name, "rb") as file:
            found[name] = hashlib.file_digest(file, "sha256").hexdigest()
    return found


def _remove_litter(place: Path) -> None:
    """Clean up after killed exports without --out, whose names no later export has again."""
    for lock in place.parent.glob(f".*{DEFAULT_MARK}*.turn"):
        other = lock.with_name(lock.stem[1:])
        if other != place:
            with contextlib.suppress(OutageError), taking_turns(other, timeout_s=0):
                pass


@contextlib.contextmanager
def _parents(place: Path) -> Iterator[None]:
    """Make the missing folders above `place`, and remove them again if the block fails."""
    made = [folder for folder in place.parents if not folder.exists()]
    try:
        for folder in reversed(made):
            folder.mkdir(exist_ok=True)
            sync_folder(folder.parent)
        yield
    except BaseException:
        for folder in made:
            with contextlib.suppress(OSError):
                folder.rmdir()
        raise


@contextlib.contextmanager
def _naming_errors(out: Path, place: Path, fixed: SettingError) -> Iterator[None]:
    """Tell in one line what `appearing` does not: failures around it, and of libraries in Rust."""
    try:
        yield
    except SettingError:
        raise
    except OSError as error:
        if error.errno == errno.EBUSY:  # a bind mount looks like any other file or folder
            raise fixed from error
        named = str(error.filename)
        is_ours = named.startswith(str(place)) or Path(named) in place.parents
        if is_ours and (found := storage_error(error, out)):
            raise found from error
        raise
    except Exception as error:
        number = re.search(r"\(os error (\d+)\)|Os \{ code: (\d+)", str(error))
        if number and (found := storage_error(OSError(int(number[1] or number[2]), ""), out)):
            raise found from error
        raise


def _resolved(path: str | Path) -> Path:
    return Path(os.path.realpath(path))


def _has_entries(folder: str) -> bool:
    return os.access(folder, os.R_OK) and bool(os.listdir(folder))


def _refusal(out: Path, what: str, fix: str = "") -> SettingError:
    return SettingError(
        f"--out is {str(out)!r}, {what}; allowed: a new path, or an earlier export. {fix}".rstrip()
    )
