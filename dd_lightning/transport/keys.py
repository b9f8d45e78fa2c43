"""Key files, encryption (CURVE) on the channel's sockets, and who is let in.

A run has one pair of keys for its syncer and one for everybody who dials in: learners, operators. A
file of the latter also holds the syncer's public key, which so travels by hand and is never taken
from the rendezvous store. The public keys of all who may come in stand in `allowed.yaml`.

With keys on, no byte of a message is taken before its sender has proven to hold the secret of a
key on that list: ZeroMQ asks by ZAP, `KeyChecker` answers.

A syncer that is given no key files has its user's own key, and lets in only who holds that too.
So one user's processes find each other without any step. Only `insecure` makes a channel plain.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import shlex
import struct
import time
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote

import yaml
import zmq
from zmq.utils import z85

from dd_lightning.errors import SettingError
from dd_lightning.files import (
    appearing,
    naming_errors,
    remove_partials,
    sync_folder,
    taking_turns,
    write_atomically,
)
from dd_lightning.host.users import OTHERS, make_own_folder, state_folder
from dd_lightning.settings.yaml_files import (
    checksum_line,
    checksum_of,
    read_checked,
    read_text,
    read_yaml,
    stated_checksums,
)
from dd_lightning.transport.addresses import unmapped

SYNCER, LEARNER, OPERATOR = "syncer", "learner", "operator"
SYNCER_FILE, ALLOWED_FILE = "syncer.key", "allowed.yaml"
UNFINISHED = ".unfinished-syncer.key"  # its name until all of a new run's keys are written
USER_FILE = "user.key"  # in the user's `state_folder`
KEY_CHARS = 40  # of a key in Z85, the form ZeroMQ takes
SECRET_FILES = ("*.key", "*.site")
MAKE = "Make one with `dd-lightning keys new`."
OF_ITS_USER = "A run without key files is open only to the user who has started it."
_SYNCER_HEAD = """\
# SECRET key of the syncer of a dd_lightning run. It stays on the syncer's machine:
#   dd-lightning syncer --key {name} --allow {allowed} --listen tcp://0.0.0.0:29400 ...
"""
_DIAL_HEAD = """\
# SECRET key of {who} of a dd_lightning run, and the syncer's public key. Copy it
# to that machine alone, by a way you trust; it stays readable by its user only (chmod 600).
#   {use}
"""
_USER_HEAD = """\
# SECRET key of all your dd_lightning runs that have no key files of their own. If you delete it,
# the next run makes another, and syncers that are running let nobody in until they are restarted.
"""
_ALLOWED_HEAD = """\
# Public keys of all who may come in, for `dd-lightning syncer --allow`. Nothing here is secret.
# A running syncer follows it within seconds: who is taken out is put out of the run.
# Only keys whose name begins with "operator " may stop or save the run.
"""
_ALLOWED_END = "# End of the list."
_USE = {
    LEARNER: "DD_KEY={name} python train.py",
    OPERATOR: "dd-lightning status tcp://HOST:PORT --key {name}",
}
log = logging.getLogger(__name__)
ZAP_ENDPOINT = "inproc://zeromq.zap.01"  # where ZeroMQ asks, one per context
ZAP_DOMAIN = b"dd"
REFUSALS_KEPT = 256  # whose closed connection has not been seen yet
REREAD_S = 1.0  # between two looks whether the allow-list has changed
MAX_BATCH = 64  # answers per poll
OVERHEAD_BYTES = 33  # of CURVE on each frame: command name, nonce, flags and authenticator


@dataclass(frozen=True, slots=True)
class DialKeys:
    """What one who dials in holds: a pair of its own and the syncer's public key (Z85)."""

    public: bytes
    secret: bytes = field(repr=False)
    syncer: bytes
    file: str = ""  # where it was read, for messages

    @property
    def fingerprint(self) -> str:
        """Of the syncer's key, as the store gives it as a hint."""
        return fingerprint(self.syncer)


@dataclass(frozen=True, slots=True)
class SyncerKeys:
    """The syncer's pair (Z85) and where its allow-list is: a file, or a folder of them."""

    public: bytes
    secret: bytes = field(repr=False)
    allow: Path | None  # None: only the holder of this very pair comes in, and may do everything

    @property
    def fingerprint(self) -> str:
        """A short hash of the public key, for people and for the store."""
        return fingerprint(self.public)

    def to_dial(self) -> DialKeys:
        """Return the keys with which a run's first syncer dials the others, who have the same."""
        return DialKeys(self.public, self.secret, self.public, "the first syncer's --key")


def fingerprint(public: bytes) -> str:
    """16 hex digits of the SHA-256 of a public key given in Z85."""
    return hashlib.sha256(z85.decode(public)).hexdigest()[:16]


def load_syncer_keys(key: Path, allow: Path) -> SyncerKeys:
    """From a syncer's key file; the allow-list is read once, so that an error shows now.

    Raises:
        ValueError: a file is missing, unreadable, open to others or no such file.
    """
    values = _read_secret(key, (SYNCER,))
    read_allowed(allow)
    return SyncerKeys(*_pair(key, values), allow)


def load_dial_keys(path: Path) -> DialKeys:
    """From the key file of a learner or operator.

    Raises:
        ValueError: the file is missing, unreadable, open to others or no such file.
    """
    values = _read_secret(path, (LEARNER, OPERATOR))
    keys = DialKeys(*_pair(path, values), _key(path, values, "syncer"), str(path))
    read_checked(path)  # nothing else would show a flipped bit in the syncer's key
    return keys


def make_user_key() -> Path:
    """Return the file of this user's own key, which is made at its first use."""
    path = state_folder() / USER_FILE
    if not path.exists():
        with naming_errors(path, Path(path.anchor)):
            make_own_folder(path.parent)
        with taking_turns(path):
            if not path.exists():
                public, secret = zmq.curve_keypair()
                text = _text(_USER_HEAD, kind=OPERATOR, public=public, secret=secret, syncer=public)
                write_atomically(path, text, private=True)
    return path


def user_syncer_keys() -> SyncerKeys:
    """Return the keys of a syncer that was given none."""
    own = _load_user_key(make_user_key())
    return SyncerKeys(own.public, own.secret, None)


def user_dial_keys(hint: str) -> DialKeys | None:
    """Return this user's own key, if the syncer's fingerprint `hint` says that it has that one."""
    if not hint or not (path := state_folder() / USER_FILE).exists():
        return None
    own = _load_user_key(path)
    return own if own.fingerprint == hint else None


def _load_user_key(path: Path) -> DialKeys:
    try:
        own = load_dial_keys(path)
    except SettingError:
        own = None
    if own is None or own.syncer != own.public:
        raise SettingError(
            f"your key {path} is damaged, or others can read it. Delete it: the next syncer that "
            "you start makes a new one."
        )
    return own


def read_allowed(allow: Path, verify: bool = True) -> dict[bytes, str]:
    """Public key to name, of `allow`: one file, or every *.yaml in a folder.

    Raises:
        ValueError: nothing is there, or it is no allow-list.
    """
    files = _lists_in(allow)
    if not files:
        raise SettingError(f"--allow is {str(allow)!r}, a folder without *.yaml; allowed: "
                         f"{ALLOWED_FILE}, or a folder that holds such files. {MAKE}")  # fmt: skip
    found: dict[bytes, str] = {}
    for file in files:
        values = _read_yaml(file)
        keys = values.get("allowed")
        if not isinstance(keys, Mapping) or "secret" in values:
            raise SettingError(
                f"{file} is no allow-list; allowed: a mapping `allowed` of names to public keys, "
                f"as in the {ALLOWED_FILE} that `dd-lightning keys new` writes."
            )
        found |= {_key(file, keys, name): str(name) for name in keys}
        if verify:
            _check_entries(file, values)
    return found


def _check_entries(file: Path, values: Mapping[str, Any]) -> None:
    """Refuse a list that is cut short or has a changed entry. Lines may be added or taken out."""
    text = read_text(file)
    if (stated := stated_checksums(text)) is None:
        return
    found = set(map(checksum_of, _entries(values["allowed"])))
    has_changed = len(values) > 1 or (found - {*stated} and {*stated} - found)
    if has_changed or _ALLOWED_END not in text:
        raise SettingError(
            f"{file} is damaged: it is cut short, or an entry has changed. Put back a copy. To "
            "keep it as it is, delete the line of its checksums."
        )


def _write_allowed(file: Path, keys: Mapping[str, str]) -> None:
    text = checksum_line(*_entries(keys)) + _dump({"allowed": keys})
    write_atomically(file, f"{_ALLOWED_HEAD}{text}{_ALLOWED_END}\n")


def _entries(keys: Mapping[str, str]) -> list[str]:
    return [f"{name} {key}" for name, key in keys.items()]


def _lists_in(allow: Path) -> list[Path]:
    return sorted(allow.glob("*.yaml")) if allow.is_dir() else [allow]


def _read_secret(path: Path, kinds: Sequence[str]) -> dict[str, Any]:
    values = _read_yaml(path)
    if values.get("kind") not in kinds:
        raise SettingError(
            f"the key file {path} is of kind {values.get('kind')!r}; allowed here: "
            f"{' | '.join(kinds)}. The syncer takes {SYNCER_FILE}, each learner its own file."
        )
    if os.name == "posix" and path.stat().st_mode & OTHERS:
        raise SettingError(
            f"the key file {path} can be read or written by others; allowed: by its user alone. "
            f"If nobody has copied it: chmod 600 {shlex.quote(str(path))}. Otherwise make new "
            "keys."
        )
    return values


def _read_yaml(path: Path) -> dict[str, Any]:
    try:
        values = read_yaml(path)
    except ValueError as error:  # a typing error is mended in the file, not by new keys
        raise SettingError(f"the file {error}" + ("" if path.exists() else f" {MAKE}")) from None
    if not isinstance(values, dict):
        raise SettingError(f"the file {path} holds no mapping, so it is no key file. {MAKE}")
    return values


def _key(path: Path, values: Mapping[Any, Any], name: Any) -> bytes:
    value = values.get(name)
    if isinstance(value, str) and len(value) == KEY_CHARS and value.isascii():
        with contextlib.suppress(KeyError, struct.error):  # no digit of Z85; above 32 bits
            z85.decode(value)
            return value.encode()
    raise SettingError(
        f"{name!r} in {path} is no key; allowed: {KEY_CHARS} characters of Z85 in quotes, as "
        "`dd-lightning keys new` writes them."
    )


def _pair(path: Path, values: Mapping[str, Any]) -> tuple[bytes, bytes]:
    public, secret = _key(path, values, "public"), _key(path, values, "secret")
    if zmq.curve_public(secret) != public:
        raise SettingError(f"`public` and `secret` in {path} do not belong together. {MAKE}")
    return public, secret


def new_keys(folder: Path, learners: Sequence[str], operator: str) -> list[Path]:
    """Makes all keys of a run: the syncer's, one per learner, an operator's, and the allow-list.

    Raises:
        ValueError: a file is there already (nothing is written then), or an id is given twice.
    """
    dialing = [(LEARNER, learner) for learner in learners] + [(OPERATOR, operator)]
    paths = [folder / SYNCER_FILE, *_paths(folder, dialing), folder / ALLOWED_FILE]
    if not folder.exists():
        with naming_errors(folder, Path(folder.anchor)):
            folder.parent.mkdir(parents=True, exist_ok=True)
        with taking_turns(folder):
            if not folder.exists():
                with appearing(folder) as made:
                    _write_new(made, dialing)
                return paths
    with taking_turns(folder / ALLOWED_FILE):
        _remove_unfinished(folder)
        _refuse_existing(paths)
        _write_new(folder, dialing)
    return paths


def add_keys(folder: Path, learners: Sequence[str]) -> list[Path]:
    """Makes keys of more learners beside those of a run, and lets them in.

    A call that was killed has left names on the list without files. Repeating it makes those.

    Raises:
        ValueError: `folder` has no keys of a run, or one of these learners' already.
    """
    public, _ = _pair(folder / SYNCER_FILE, _read_secret(folder / SYNCER_FILE, (SYNCER,)))
    paths = _paths(folder, [(LEARNER, learner) for learner in learners])
    with taking_turns(folder / ALLOWED_FILE):
        allowed = {name: key for key, name in read_allowed(folder / ALLOWED_FILE).items()}
        lacking = [
            (LEARNER, name) for name in learners if not key_file(folder, LEARNER, name).exists()
        ]
        was_killed = lacking and all(f"{LEARNER} {name}" in allowed for name in learners)
        if not was_killed:
            _refuse_existing(paths)
        _write(folder, lacking, public, allowed)
    return [*paths, folder / ALLOWED_FILE]


def revoke_keys(folder: Path, learners: Sequence[str]) -> list[Path]:
    """Takes these learners off every allow-list in `folder`; the lists that were rewritten.

    Raises:
        ValueError: one of them is on no list there. Nothing is changed then.
    """
    read_allowed(folder)  # raises for what is no allow-list
    with taking_turns(folder / ALLOWED_FILE):
        return _revoke(folder, learners)


def _revoke(folder: Path, learners: Sequence[str]) -> list[Path]:
    lists = {file: _read_yaml(file)["allowed"] for file in _lists_in(folder)}
    listed = {str(name): key for keys in lists.values() for name, key in keys.items()}
    prefix = f"{LEARNER} "
    for learner in learners:
        if prefix + learner not in listed:
            known = [name.removeprefix(prefix) for name in listed if name.startswith(prefix)]
            raise SettingError(
                f"learner {learner!r} is on no allow-list in {folder}; there are: "
                f"{', '.join(known) or 'none'}. Give the folder of the run's keys with --dir."
            )
    names = {prefix + learner for learner in learners}
    revoked = {keys[name] for keys in lists.values() for name in names & keys.keys()}
    changed = [file for file, keys in lists.items() if revoked & {*keys.values()}]
    for file in changed:
        left = {name: key for name, key in lists[file].items() if key not in revoked}
        _write_allowed(file, left)
    return changed


def key_file(folder: Path, kind: str, name: str) -> Path:
    """Where the key of this learner or operator is in the folder of a run's keys."""
    return folder / (f"{kind}-{quote(name, safe='')}.key")


def make_private_folder(folder: Path) -> None:
    """Make a folder for secret files, which git and SkyPilot's rsync are told to leave out."""
    make_own_folder(folder)
    git, sky = folder / ".gitignore", folder / ".skyignore"
    # a new .skyignore at the top of a project would turn its .gitignore off
    is_project = any(folder.iterdir())
    for path in [git] if is_project and not sky.exists() else [git, sky]:
        there = path.read_text(errors="replace").splitlines() if path.exists() else []
        if missing := [pattern for pattern in SECRET_FILES if pattern not in there]:
            with naming_errors(path), open(path, "a") as file:  # it may be the user's, or a link
                file.write("\n" * bool(there) + "\n".join(missing) + "\n")


def _paths(folder: Path, dialing: Sequence[tuple[str, str]]) -> list[Path]:
    for kind, name in dialing:
        if dialing.count((kind, name)) > 1:
            raise SettingError(f"the {kind} {name!r} is given twice; allowed: each id once.")
    return [key_file(folder, kind, name) for kind, name in dialing]


def _refuse_existing(paths: Sequence[Path]) -> None:
    for path in filter(os.path.lexists, paths):
        raise SettingError(
            f"{path} is there already, and keys are never overwritten; allowed: a folder "
            "without it (--dir), or `dd-lightning keys add` for more learners of that run."
        )


def _write_new(folder: Path, dialing: Sequence[tuple[str, str]]) -> None:
    """Write a run's keys. They count once the syncer's file has its name, which it gets last."""
    public, secret = zmq.curve_keypair()
    head = _SYNCER_HEAD.format(name=SYNCER_FILE, allowed=ALLOWED_FILE)
    make_private_folder(folder)
    text = _text(head, kind=SYNCER, public=public, secret=secret)
    write_atomically(folder / UNFINISHED, text, private=True)
    _write(folder, dialing, public, {})
    (folder / UNFINISHED).rename(folder / SYNCER_FILE)
    sync_folder(folder)


def _remove_unfinished(folder: Path) -> None:
    """Remove what a killed `new_keys` has written: the files that name its syncer, and its list."""
    remove_partials(folder / UNFINISHED)
    if not (folder / UNFINISHED).exists() or (folder / SYNCER_FILE).exists():
        return
    syncer, _ = _pair(folder / UNFINISHED, _read_yaml(folder / UNFINISHED))
    for path in folder.glob("*.key"):
        with contextlib.suppress(SettingError):  # a file of the user's
            if load_dial_keys(path).syncer == syncer:
                path.unlink()
    (folder / ALLOWED_FILE).unlink(missing_ok=True)
    (folder / UNFINISHED).unlink()


def _write(
    folder: Path, dialing: Sequence[tuple[str, str]], syncer: bytes, allowed: dict[str, bytes]
) -> None:
    """Write a key file for each of `dialing`, and add them to those who are `allowed`.

    The list comes first, because a key file that it lacks is that of a revoked learner.
    """
    files = {}
    for kind, name in dialing:
        path = key_file(folder, kind, name)
        public, secret = zmq.curve_keypair()
        head = _DIAL_HEAD.format(who=f"{kind} {name}", use=_USE[kind].format(name=path.name))
        files[path] = _text(head, kind=kind, name=name, public=public, secret=secret, syncer=syncer)
        allowed[f"{kind} {name}"] = public
    keys = {name: key.decode() for name, key in allowed.items()}
    _write_allowed(folder / ALLOWED_FILE, keys)
    for path, text in files.items():
        remove_partials(path)
        write_atomically(path, text, private=True)


def _text(head: str, **values: str | bytes) -> str:
    plain = {k: v.decode() if isinstance(v, bytes) else v for k, v in values.items()}
    return head + _dump(plain) + checksum_line(_dump(plain))


def _dump(values: Mapping[str, Any]) -> str:
    return yaml.safe_dump(dict(values), sort_keys=False, width=200, default_style="'")


def secure_dialer(socket: zmq.Socket, keys: DialKeys) -> None:
    """Makes a socket of a learner or operator talk to the holder of the syncer's key alone."""
    socket.setsockopt(zmq.CURVE_SERVERKEY, keys.syncer)
    socket.setsockopt(zmq.CURVE_PUBLICKEY, keys.public)
    socket.setsockopt(zmq.CURVE_SECRETKEY, keys.secret)


def about_keys(keys: DialKeys | None, hint: str, option: str) -> str:
    """What the store's fingerprint makes of a greeting that failed; "" if it explains nothing.

    A stranger may have written it, so it is for the message alone: whom one talks to, the key
    decides. `option`: how this one is given its key file, as "DD_KEY to this learner".
    """
    if keys is None:
        asks = f" The syncer there asks for a key: set {option}'s key file. {OF_ITS_USER}"
        return asks if hint else ""
    mine = f" {keys.file} is for the syncer with key {keys.fingerprint}"
    if not hint:
        return f"{mine}; the one there says it has none (dd-lightning syncer --key)."
    if hint != keys.fingerprint:
        return (
            f"{mine}; the one there says its own is {hint}. Take the key file that was made with "
            "that syncer's, or dial the right syncer."
        )
    return ""


def secure_listener(socket: zmq.Socket, keys: SyncerKeys) -> None:
    """Before `bind`, and after a `KeyChecker` stands in the same context; else nobody gets in."""
    socket.setsockopt(zmq.CURVE_SERVER, 1)
    socket.setsockopt(zmq.CURVE_SECRETKEY, keys.secret)
    socket.setsockopt(zmq.ZAP_DOMAIN, ZAP_DOMAIN)
    socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)


class KeyChecker:
    """Answers ZeroMQ's questions about keys. Its `socket` belongs in the poller of the channel.

    The allow-list is read again whenever its files have changed: a learner can be added to a run
    that is going on, or put out. A list that has become unreadable lets in who was let in before,
    and says so.
    """

    def __init__(self, context: zmq.Context, keys: SyncerKeys) -> None:
        self._keys = keys
        self._stamp, self._looked_s = self._changed(), time.monotonic()
        self.listed = read_allowed(keys.allow) if keys.allow else {keys.public: SYNCER}
        self.also: dict[bytes, str] = {}  # at a further syncer: the first one, and its own list
        self._refused: deque[tuple[str, str]] = deque(maxlen=REFUSALS_KEPT)  # (host, reason)
        self.socket = context.socket(zmq.REP)
        self.socket.setsockopt(zmq.LINGER, 0)
        self.socket.bind(ZAP_ENDPOINT)

    def answer(self) -> None:
        """Answers what has been asked; never blocks."""
        for _ in range(MAX_BATCH):
            try:
                asked = self.socket.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                return
            version, number, *rest = asked  # ZeroMQ itself asks: the form is the standard's
            key = self._who(rest)
            status = (b"400", b"not on the allow-list", b"")
            if key is not None:
                status = (b"200", b"OK", key)  # the "User-Id" of every frame of that connection
            self.socket.send_multipart([version, number, *status, b""], zmq.NOBLOCK)

    def refresh(self) -> None:
        """Takes up changes of the allow-list; may be called at any rate."""
        if time.monotonic() >= self._looked_s + REREAD_S:
            self._reread()

    def name_of(self, key: bytes) -> str | None:
        """Of a public key; None if it is not on the list now."""
        return self.listed.get(key) or self.also.get(key)

    def learners(self) -> set[str]:
        """Return the ids of the learners whose keys are on the list now."""
        names = (name.partition(" ") for name in self.listed.values())
        return {learner for kind, _, learner in names if kind == LEARNER}

    def refusal(self, host: str) -> str:
        """Why a connection from there that has just closed was not let in; "" if that is not why.
        Each refusal is told once. `host`: "" where it closed before it could be asked."""
        for refused in self._refused:
            if host in ("", refused[0]):
                self._refused.remove(refused)
                return refused[1]
        return ""

    def close(self) -> None:
        """After the listening socket."""
        self.socket.close(linger=0)

    def _who(self, asked: list[bytes]) -> bytes | None:
        """The key of who asks; None if not let in. Asked: domain, host, identity, mechanism, key.

        Another mechanism than CURVE never gets here: ZeroMQ compares them before it asks.
        """
        _domain, address, _identity, mechanism, *credentials = asked
        host = unmapped(address.decode(errors="replace"))
        if mechanism != b"CURVE" or len(credentials) != 1:
            return None
        self._reread()
        key = z85.encode(credentials[0])
        if self.name_of(key) is not None:
            return key
        self._refused.append((host, f"its key {key.decode()} is not on the allow-list"))
        return None

    def _reread(self) -> None:
        stamp, self._looked_s = self._changed(), time.monotonic()
        if stamp == self._stamp or self._keys.allow is None:
            return
        self._stamp = stamp
        try:
            self.listed = read_allowed(self._keys.allow, verify=False)  # an edit may revoke a key
        except ValueError as error:
            log.warning("the allow-list stays as it was: %s", error)

    def _changed(self) -> list[tuple[Path, int, int]]:
        """Names, times and sizes of the allow-list's files."""
        found = []
        for file in _lists_in(self._keys.allow) if self._keys.allow else ():
            with contextlib.suppress(OSError):  # gone: the list has changed, which is asked here
                state = file.stat()
                found.append((file, state.st_mtime_ns, state.st_size))
        return found
