"""A copy of the syncer's folder in any fsspec store, from which a run resumes on an empty machine.

    files/DIGEST-NAME    checkpoints, cuts, the tape in parts and its summary; never changed
    copies/START-N.json  lists the files of one whole copy, and is written after them; of a launched
                         run it also holds the settings and keys, encrypted (`mirror_seal.py`)
    starts/START.json    a start of the syncer, with the run's settings; it claims the mirror

Only what a copy lists is ever read, and each file is checked against its digest. So an upload that
was cut off is never taken, and the next copy removes it. `protocol/saving/checkpoints.py` says
when.
"""

from __future__ import annotations

import contextlib
import gzip
import logging
import os
import re
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, wait
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

import msgspec
import xxhash

from dd_lightning.algorithm.checks import refuse
from dd_lightning.checksums import is_sound, read_json, sealed, unsealed, write_json
from dd_lightning.errors import REPLACED, some_names
from dd_lightning.files import is_url, replacing
from dd_lightning.records import tape_parts
from dd_lightning.records.running_summary import STATE
from dd_lightning.records.tape import EVALUATIONS, TAPE
from dd_lightning.settings.masking import bare_url
from dd_lightning.settings.yaml_files import read_stored
from dd_lightning.stored.checkpoint import PART_NAME, PARTS, STATE_KEY, load_checkpoint
from dd_lightning.syncer.folder import (
    CONFIG,
    LAST_CUT,
    RESULT,
    Started,
    complete_cuts,
    cut_file,
    list_checkpoints,
    number_of,
    read_started,
)
from dd_lightning.syncer.history import (
    UNDONE,
    CheckpointInfo,
    is_sound_with_parts,
    read_core,
    read_history,
    thinned,
    with_parts,
)
from dd_lightning.syncer.mirror_claims import Contents, Copy, is_superseded, lacking, note_successor
from dd_lightning.syncer.mirror_seal import code_in, seal
from dd_lightning.syncer.mirror_store import Store, blocks_of

log = logging.getLogger(__name__)
FILES = "files"
COPIES = "copies"
STARTS = "starts"
TAPE_PART_BYTES = 2 << 20  # of `tape.jsonl`: only its last part changes, and is uploaded again
COMPRESSED = f"{tape_parts.parts_folder(Path(TAPE))}/"  # how the paths of its older rows begin
LEAST_COPIES = 2
LOOK_S = 60.0  # for the mirror's answer, where nothing can go on without it
LAST_MIRROR = "mirror.json"  # in `syncer/`: where the folder was last copied to
TAKE_IT = "To go on from the mirror, end the syncer with SIGTERM and resume it"
# a store is not trusted with where its files go
_PATH = re.compile(
    rf"tape\.jsonl|{re.escape(COMPRESSED)}{tape_parts.PART_NAME}|{re.escape(STATE)}"
    rf"|{re.escape(EVALUATIONS)}|syncer/(step-\d+-\d+\.ckpt|last_cut|result|cuts/c\d+\.(ckpt|json))"
)
_NAMES = {
    FILES: r"[0-9a-f]{32}-[\w.-]+",
    COPIES: r"\d{15}-\d{9}\.json",
    STARTS: r"\d{15}(-[0-9a-f]{16})?\.json",
}


class MirrorError(OSError):
    """The store does not answer, or refuses."""


class Replaced(RuntimeError):
    """Another machine's start of the syncer writes to the mirror."""


class _Damaged(ValueError):
    """A file of the mirror is missing, or not what was uploaded."""


@dataclass(frozen=True, slots=True)
class Mirrored:
    """The result of one copy to the mirror."""

    file: str = ""  # the checkpoint that is now in the mirror, if the run has one
    error: Exception | None = None


def within[T](
    timeout_s: float, work: Callable[[], T], progress: Callable[[], int] = lambda: 0
) -> T:
    """Run `work` in a daemon thread and return its result, so that a hung store can time out.

    Raises:
        MirrorError: it has neither ended nor changed its `progress` for so long.
    """
    result: Future[T] = Future()

    def run() -> None:
        try:
            result.set_result(work())
        except BaseException as error:
            result.set_exception(error)

    threading.Thread(target=run, name="syncer-mirror", daemon=True).start()
    before = progress()
    while not wait([result], timeout_s).done:
        now = progress()
        if now == before:
            raise MirrorError(f"no answer within {timeout_s:g} s")
        before = now
    return result.result()


class Mirror:
    """The mirror of one syncer. Endpoint and credentials come from the store's usual environment.

    Args:
        url: an fsspec URL, or the path of a folder.
        below: the first syncer's subfolder, if the run has several syncers.

    Attributes:
        trusted: the code that fetched settings may name, as `code_in` returns it.
        accepted: the mirror's checkpoint that may be replaced, whatever the folder has.

    Raises:
        ValueError: fsspec does not know the URL's scheme, or lacks the package for it.
    """

    def __init__(self, url: str, below: str = "") -> None:
        self._store = Store(url, below)
        self._whole_url = url if is_url(url) else os.path.abspath(os.path.expanduser(url))
        self._below = below
        self.url = self._store.url
        self.trusted: set[str] = set()
        self.accepted = ""
        self._lock = threading.Lock()  # one copy at a time
        self._copies: dict[str, Copy] = {}  # by name; they never change
        self._digests: dict[tuple[Any, ...], str] = {}  # of local files, by what identifies them
        self._number = 0

    def contents(self) -> Contents:
        """Return what the mirror holds. Raises MirrorError."""
        with self._errors():
            copies = tuple(self._read_copies().values())
            starts = self._read_all(STARTS, Started).values()
            own = (start for start in starts if not copies or start.run_id == copies[0].run_id)
            return Contents(next(own, None), copies)

    def beside(self, below: str) -> Mirror:
        """Return the mirror in another subfolder."""
        other = Mirror(self._whole_url, below)
        other.trusted = self.trusted
        return other

    def count_syncers(self) -> int:
        """Return how many syncers have subfolders in the mirror, or 1. Raises MirrorError."""
        with self._errors():
            found = (
                re.fullmatch(r"shard-\d+-of-(\d{1,4})", name) for name in self._store.names("")
            )
            return max((int(match[1]) for match in found if match), default=1)

    def has_ended(self, copy: Copy) -> bool:
        """Return whether the copy's run has finished or was stopped. Raises MirrorError."""
        with self._errors(), contextlib.suppress(_Damaged, IndexError, msgspec.DecodeError):
            tail = b"".join(map(self._read_part, copy.files[TAPE][-2:]))
            last = msgspec.json.decode(tail.splitlines()[-1], type=dict)
            return last.get("event") == "run_end" and last.get("status") != "failed"
        return False

    def progress(self) -> int:
        """Return a number that changes as long as a copy makes progress."""
        return int(self._store.progress.value)

    # ------------------------------------------------------------------ to the store

    def copy(self, run_dir: Path, started: Started, keep: int, older: int = 0) -> str:
        """Upload the newest checkpoint and all snapshots, and thin the store as `thinned` says.

        Returns:
            The name of the checkpoint that is now there; "" if the run has none yet.

        Raises:
            MirrorError: the copies that were there stand.
            Replaced: nothing was written.
        """
        with self._lock, self._errors():
            copies = self._claim(started, run_dir / "syncer")
            local = read_history(run_dir / "syncer")
            while local and not is_sound_with_parts(run_dir / "syncer" / local[0].file):
                del local[0]  # it must not take the place of a sound copy
            keep = max(LEAST_COPIES, keep)
            if not local:
                return ""
            before = list(copies.values())
            if before and before[0].checkpoint != self.accepted:
                lead = lacking(run_dir / "syncer", before[0])
                if lead:  # the mirror holds training that this folder does not
                    raise MirrorError(f"{lead}, so it is left as it is. {TAKE_IT}")
            new = [local[0], *(info for info in local[1:] if info.stays)]
            core = read_core(run_dir / "syncer" / local[0].file)
            files = self._upload(run_dir, [info.file for info in new], before)
            # The new copy lists the mirror's earlier checkpoints too, if thinning keeps them.
            known = {info.file: info for info in [*_not_undone(before[:1], run_dir), *new]}
            whole = [info for info in known.values() if f"syncer/{info.file}" in files]
            history = tuple(thinned(whole, keep, older))
            kept = {f"syncer/{info.file}" for info in (local[0], *history)}
            files = {path: files[path] for path in files if path in kept or "/step-" not in path}
            secrets = seal(run_dir) or "".join(earlier.sealed for earlier in before[:1])
            path = f"syncer/{local[0].file}"
            rollbacks = core["rollbacks"]
            copy = Copy(started.run_id, path, core["config"], files, history, secrets, rollbacks)
            self._claim(started, run_dir / "syncer")  # another may have begun during the upload
            self._number += 1
            name = f"{started.began_ms:015d}-{self._number:09d}.json"
            self._store.write(COPIES, name, [sealed(msgspec.json.encode(copy))])
            if self._number == 1:
                self._note_place(run_dir / "syncer")
            self.accepted = path
            self._remove_old({name: copy, **copies}, keep)
            return local[0].file

    def _note_place(self, folder: Path) -> None:
        """Let `last_mirror` find this mirror. A full disk must not keep a copy from counting."""
        with contextlib.suppress(OSError):
            place = {"url": bare_url(self._whole_url), "below": self._below}
            write_json(folder / LAST_MIRROR, place)

    def _claim(self, started: Started, folder: Path) -> dict[str, Copy]:
        """Make this start the mirror's only writer; returns the copies that are there.

        Few stores have locks. A start writes its record and then looks again: of two runs that
        come at once, at least one sees the other and withdraws before it has uploaded anything.
        """
        name = f"{started.began_ms:015d}-{xxhash.xxh3_64_hexdigest(started.run_id.encode())}.json"
        starts = self._own_starts(started, folder)
        if name not in starts:
            self._store.write(STARTS, name, [sealed(msgspec.json.encode(started))])
            try:
                starts = self._own_starts(started, folder)
            except (MirrorError, Replaced):
                self._store.remove(STARTS, [name])
                raise
        self._store.remove(STARTS, starts - {name})
        return dict(self._copies)

    def _own_starts(self, started: Started, folder: Path) -> set[str]:
        """Return this run's recorded starts. Raises MirrorError if the mirror belongs to another
        run, and Replaced if it has a start that this one does not follow."""
        starts = self._read_all(STARTS, Started)
        owners = {start.run_id for start in (self._read_copies() or starts).values()}
        if others := owners - {started.run_id}:
            raise MirrorError(f"it holds run {min(others)}; give --mirror an empty place")
        own = {name: start for name, start in starts.items() if start.run_id == started.run_id}
        for other in own.values():
            if not started.knows(other.began_ms):
                note_successor(folder, other.began_ms)
                raise Replaced(
                    f"epoch {other.epoch} of this run has started, and writes to {self.url}; this "
                    f"is epoch {started.epoch}, {REPLACED}"
                )
        return set(own)

    def _upload(
        self, run_dir: Path, checkpoints: list[str], before: list[Copy]
    ) -> dict[str, list[str]]:
        """Upload the parts that the store lacks, and return the names of each file's parts."""
        there = _parts_of(before) & self._list(FILES)
        folder = run_dir / "syncer"
        cuts = [folder / cut_file(cut) for cut in complete_cuts(folder)]
        others = [*cuts, *(cut.with_suffix(".json") for cut in cuts), folder / LAST_CUT]
        files = {  # cuts and older checkpoints may be in the mirror alone
            path: parts
            for copy in before[:1]
            for path, parts in copy.files.items()
            if there.issuperset(parts)
        }
        # an older snapshot never changes, and is not read again after a restart
        new = [checkpoints[0], *(file for file in checkpoints[1:] if f"syncer/{file}" not in files)]
        used: set[tuple[Any, ...]] = set()

        def upload(path: Path, opened: IO[bytes] | None = None) -> None:
            parts = files[path.relative_to(run_dir).as_posix()] = []
            paths = with_parts(path) if path.suffix == ".ckpt" else [path]  # all in one list
            with contextlib.ExitStack() as stack:  # once they are open, they may be removed
                streams = [stack.enter_context(opened or part.open("rb")) for part in paths]
                for part, file in zip(paths, streams, strict=True):
                    add(part, file, parts)

        def add(path: Path, file: IO[bytes], parts: list[str]) -> None:
            for identity, name, begin, end in _spans(file, path.name):
                if identity not in self._digests:
                    self._digests[identity] = _digest(blocks_of(file, begin, end))
                used.add(identity)
                parts.append(f"{self._digests[identity]}-{name}")
                if parts[-1] not in there:
                    self._store.upload(FILES, parts[-1], file, begin, end)

        others += [folder / RESULT, run_dir / STATE, run_dir / EVALUATIONS]
        for path in [*map(folder.joinpath, new), *filter(Path.exists, others)]:
            upload(path)
        # the tape comes last, so that it is behind neither the checkpoint nor its summary
        with open(run_dir / TAPE, "rb") as tape:
            offset = tape_parts.read_header(tape).offset
            upload(run_dir / TAPE, tape)
        local = tape_parts.list_parts(run_dir / TAPE, offset)
        for begin, name in _compressed(files).items():
            if begin >= offset or local.get(begin, run_dir / name) != run_dir / name:
                del files[name]  # of a tape that this one has replaced
        for path in local.values():
            if COMPRESSED + path.name not in files:  # its name has the checksum of its rows
                upload(path)
        self._digests = {identity: self._digests[identity] for identity in used}
        return files

    def _remove_old(self, copies: dict[str, Copy], keep: int) -> None:
        """Delete old copies, each index before the files that it names. `copies` is newest
        first."""
        kept = dict(list(copies.items())[:keep])
        newest, *others = kept.values()
        needed = _parts_of([newest]).union(*(copy.files[copy.checkpoint] for copy in others))
        if self._store.remove(COPIES, self._list(COPIES) - kept.keys()):
            self._store.remove(FILES, self._list(FILES) - needed)

    # ------------------------------------------------------------------ from the store

    def check_code(self, contents: Contents) -> None:
        """Raise SettingError if the settings in the mirror name code that is not `trusted`."""
        given = contents.started.settings if contents.started else {}
        if names := code_in([given, *(copy.config for copy in contents.copies[:1])]) - self.trusted:
            fix = f"It names {some_names(names)}. If that is yours, give the setting again."
            raise refuse("--mirror", self.url, "a mirror that names only the run's own code", fix)

    def fetch(self, contents: Contents, run_dir: Path) -> None:
        """Put the newest whole copy into the run's folder, its checkpoint last. A tape that is
        there is set aside. The old parts of the new one are left to `fetch_history`.

        Raises:
            MirrorError: the store does not answer.
            ValueError: every checkpoint in it is damaged, or it names code that is not trusted.
        """
        self.check_code(contents)
        with self._errors():
            if contents.started is not None:
                contents.started.write(run_dir / "syncer")
            if not contents.copies:
                return
            newest = contents.copies[0]
            self._fetch_tape(newest, run_dir)
            last_part = [*_compressed(newest.files).values()][-1:]
            for path in (STATE, EVALUATIONS, f"syncer/{LAST_CUT}", *last_part):
                with contextlib.suppress(KeyError, _Damaged):  # a run resumes without these
                    self._fetch_file(newest, path, run_dir)
            candidates = {copy.checkpoint: copy for copy in contents.copies}
            candidates |= {f"syncer/{info.file}": newest for info in newest.history}
            for path, copy in candidates.items():
                try:
                    self._fetch_file(copy, path, run_dir)
                    if path == newest.checkpoint:
                        _set_later_aside(run_dir / path)
                    return
                except _Damaged as error:
                    log.warning("%s; an older copy is tried", error)
        fix = "All are damaged: resume with --from-learners, and another --mirror."
        raise refuse("--mirror", self.url, "a mirror with a whole checkpoint", fix)

    def fetch_history(self, copy: Copy, run_dir: Path, keep: int, older: int) -> None:
        """Download the older checkpoints and rows that the folder would have, were it not lost."""
        local = {info.file: info for info in read_history(run_dir / "syncer")}
        absent = [info for info in _not_undone([copy], run_dir) if info.file not in local]
        for info in thinned([*local.values(), *absent], keep, older)[1:]:
            if info in absent:
                try:
                    with self._errors():
                        self._fetch_file(copy, f"syncer/{info.file}", run_dir)
                except (MirrorError, _Damaged) as error:
                    log.warning("the checkpoint of step %d is not fetched: %s", info.step, error)
        offset = tape_parts.uncompressed(run_dir / TAPE).start
        present = tape_parts.list_parts(run_dir / TAPE, offset)
        for begin, path in _compressed(copy.files).items():
            if begin < offset and begin not in present:
                try:
                    with self._errors():
                        self._fetch_file(copy, path, run_dir)
                except (MirrorError, _Damaged) as error:
                    log.warning("%s is not fetched, which a replay needs: %s", path, error)

    def fetch_missing(self, run_dir: Path, cut: str | None) -> None:
        """Download all checkpoints that a folder lacks, and this cut. Raises as `fetch` does."""
        contents = self.contents()
        folder = run_dir / "syncer"
        for newest in contents.copies[:1]:
            if not list_checkpoints(folder):
                folder.mkdir(parents=True, exist_ok=True)
                self.fetch(contents, run_dir)
            self.fetch_history(newest, run_dir, keep=len(newest.history), older=0)
            if cut is not None and cut not in complete_cuts(folder):
                self.fetch_cut(newest, cut, run_dir)

    def restore(self, checkpoint: Path) -> None:
        """Download a checkpoint of the run's `syncer/` folder again, with its parts.

        Raises:
            MirrorError: the store does not answer, or the folder cannot be written.
            ValueError: the mirror has no sound copy of it.
        """
        folder = checkpoint.parent
        path = f"syncer/{checkpoint.name}"
        contents = within(LOOK_S, self.contents)
        started = read_started(folder)
        is_other = started is not None and contents.run_id not in ("", started.run_id)
        if is_other or is_superseded(folder, contents):
            raise _Damaged(f"{self.url} holds another history than this folder")
        copy = next((copy for copy in contents.copies if path in copy.files), None)
        if copy is None or folder.name != "syncer":
            raise _Damaged(f"{self.url} lacks it")
        self.trusted |= code_in([started and started.settings])
        with self._errors():
            self._fetch_file(copy, path, folder.parent)

    def fetch_cut(self, copy: Copy, cut: str, run_dir: Path) -> None:
        """Download the syncer's part of a cut. Raises the same errors as `fetch`."""
        record = f"syncer/{cut_file(cut)}"
        with self._errors():
            for path in (record, record.replace(".ckpt", ".json")):
                self._fetch_file(copy, path, run_dir)

    def _fetch_file(self, copy: Copy, path: str, run_dir: Path) -> None:
        own, *of_further_syncers = copy.files[path]
        for part in of_further_syncers:  # first, so that the checkpoint exists only with them
            name = part.partition("-")[2]
            if not re.fullmatch(PART_NAME, name):
                raise _Damaged(f"{path} in {self.url} has a part with a wrong name")
            self._download(part, f"syncer/{PARTS}/{name}", run_dir)
        self._download(own, path, run_dir)

    def _download(self, part: str, path: str, run_dir: Path) -> None:
        (run_dir / path).parent.mkdir(parents=True, exist_ok=True)
        with replacing(run_dir / path) as file, self._missing(part):
            self._store.download(FILES, part, file.name)
            with open(file.name, "rb") as fetched:
                self._check(part, blocks_of(fetched, 0, os.path.getsize(file.name)))
            if path.endswith(".ckpt") and not is_sound(file.name):
                raise _Damaged(f"{path} in {self.url} was damaged before it was uploaded")
            if path.endswith(".ckpt") and (names := _code_of(Path(file.name)) - self.trusted):
                raise _Damaged(f"{path} in {self.url} names other code: {some_names(names)}")

    def _fetch_tape(self, copy: Copy, run_dir: Path) -> None:
        """Download `tape.jsonl` up to its first damaged part, which must not prevent a resume."""
        set_tape_aside(run_dir)
        with replacing(run_dir / TAPE) as file:
            for part in copy.files[TAPE]:
                whole = file.tell()
                try:
                    file.write(self._read_part(part))
                except _Damaged as error:
                    log.warning("%s; the event log ends after %d bytes", error, whole)
                    break
            if not file.tell() and (paths := [*_compressed(copy.files).values()]):
                with contextlib.suppress(_Damaged):  # go on from the last compressed part
                    first, last = (self._read_part(*copy.files[paths[index]]) for index in (0, -1))
                    if offset := tape_parts.offset_of(paths[-1]):
                        run_row = gzip.decompress(first).partition(b"\n")[0]
                        file.write(tape_parts.make_header(run_row, offset))
                    file.write(gzip.decompress(last))

    def _read_part(self, part: str) -> bytes:
        with self._missing(part):
            data = self._store.read(FILES, part)
        self._check(part, [data])
        return data

    @contextlib.contextmanager
    def _missing(self, part: str) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError:
            raise _Damaged(f"{FILES}/{part} is missing in {self.url}") from None

    def _check(self, part: str, blocks: Iterable[bytes]) -> None:
        if _digest(blocks) != part.partition("-")[0]:
            raise _Damaged(f"{FILES}/{part} in {self.url} is not what was uploaded")

    # ------------------------------------------------------------------ the store

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        """Turn the store's own exceptions, few of which are an OSError, into MirrorError."""
        try:
            yield
        except (Replaced, _Damaged):
            raise
        except Exception as error:
            said = " ".join(str(error).split())
            kind = "" if isinstance(error, MirrorError) else f"{type(error).__name__}: "
            raise MirrorError(f"{self.url}: {kind}{said}") from error

    def _list(self, folder: str) -> set[str]:
        """List the names in a folder that the mirror has written, ignoring all others."""
        return {name for name in self._store.names(folder) if re.fullmatch(_NAMES[folder], name)}

    def _read_all[T](
        self, folder: str, kind: type[T], known: dict[str, T] | None = None
    ) -> dict[str, T]:
        """Read a folder's records by name, newest first, skipping half-written and removed ones."""
        found = {}
        for name in sorted(self._list(folder), reverse=True):
            with contextlib.suppress(FileNotFoundError, msgspec.DecodeError, ValueError):
                found[name] = (known or {}).get(name) or msgspec.json.decode(
                    unsealed(self._store.read(folder, name)), type=kind
                )
        return found

    def _read_copies(self) -> dict[str, Copy]:
        found = self._read_all(COPIES, Copy, self._copies)
        self._copies = {name: copy for name, copy in found.items() if _is_sound(copy)}
        return dict(self._copies)


def last_mirror(folder: Path) -> Mirror | None:
    """Return the mirror to which a `syncer/` folder was last copied, if any. Raises ValueError."""
    if not (folder / LAST_MIRROR).exists():
        return None
    place = read_json(folder / LAST_MIRROR, dict, "A resume writes it again.")
    config = folder.parent / CONFIG  # only this file may hold the URL's login
    given = read_stored(config).get("launcher", {}).get("mirror") if config.exists() else None
    url = given if given and bare_url(given) == place["url"] else place["url"]
    return Mirror(url, place["below"])


def set_tape_aside(run_dir: Path) -> None:
    """Keep the folder's tape under another name, as another one takes its place."""
    earlier = {path.name.removesuffix(".parts") for path in run_dir.glob(f"{TAPE}.*.old*")}
    tape_parts.move_tape(run_dir / TAPE, run_dir / f"{TAPE}.{len(earlier) + 1}.old")


def _set_later_aside(checkpoint: Path) -> None:
    """Move away what starts without the mirror have saved, whose names would come first."""
    for file in list_checkpoints(checkpoint.parent):
        if number_of(file) > number_of(checkpoint):
            (file.parent / UNDONE).mkdir(exist_ok=True)
            file.replace(file.parent / UNDONE / file.name)


def _code_of(checkpoint: Path) -> set[str]:
    try:
        state = load_checkpoint(checkpoint)[STATE_KEY]
        return code_in([state["config"], state["core"].get("config")])
    except OSError:
        raise
    except Exception as error:  # of whatever was in it
        raise _Damaged(f"{checkpoint.name} is no checkpoint of a syncer") from error


def _compressed(paths: Iterable[str]) -> dict[int, str]:
    """Return the paths of the tape's compressed parts, by their offsets and in order."""
    return {
        tape_parts.offset_of(path): path for path in sorted(paths) if path.startswith(COMPRESSED)
    }


def _is_sound(copy: Copy) -> bool:
    named = {copy.checkpoint, TAPE, *(f"syncer/{info.file}" for info in copy.history)}
    has_all = named <= copy.files.keys() and "/step-" in copy.checkpoint
    return has_all and all(_PATH.fullmatch(path) for path in copy.files)


def _not_undone(copies: Iterable[Copy], run_dir: Path) -> list[CheckpointInfo]:
    """Return the mirrored checkpoints, except those that a rollback in `run_dir` has discarded."""
    undone = {path.name for path in (run_dir / "syncer" / UNDONE).rglob("*.ckpt")}
    return [info for copy in copies for info in copy.history if info.file not in undone]


def _parts_of(copies: Iterable[Copy]) -> set[str]:
    return {part for copy in copies for parts in copy.files.values() for part in parts}


def _spans(file: IO[bytes], name: str) -> Iterator[tuple[tuple[Any, ...], str, int, int]]:
    """Yield each part of a file as (key of its content, name, begin, end).

    Only the tape is split.
    """
    stat = os.fstat(file.fileno())
    if name != TAPE:
        yield (name, stat.st_ino, stat.st_mtime_ns, stat.st_size), name, 0, stat.st_size
        return
    header = tape_parts.read_header(file)  # a new file may get the inode of an earlier one
    for index, begin in enumerate(range(0, stat.st_size, TAPE_PART_BYTES)):
        end = min(begin + TAPE_PART_BYTES, stat.st_size)  # it is only ever appended to
        yield (name, stat.st_ino, header, begin, end), f"tape-{index:06d}.jsonl", begin, end


def _digest(blocks: Iterable[bytes]) -> str:
    digest = xxhash.xxh3_128()
    for block in blocks:
        digest.update(block)
    return digest.hexdigest()
