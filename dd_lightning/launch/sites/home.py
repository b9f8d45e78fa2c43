"""Runs the syncer's side of a multi-site run: writes the site files and waits for the sites.

"Home" is the machine on which the run was launched. It starts the sites that have `ssh` itself. For
each other site it writes a file, with which somebody runs `dd-lightning join` there.
"""

from __future__ import annotations

import contextlib
import shlex
import shutil
import signal
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import ExitCode, SettingError
from dd_lightning.experiment.run_files import KEYS
from dd_lightning.experiment.running.course import Outcome
from dd_lightning.experiment.running.view import View
from dd_lightning.experiment.settings.overrides import check_site
from dd_lightning.experiment.settings.script_arguments import command_line
from dd_lightning.experiment.settings.site_settings import (
    SITES,
    Site,
    read_site,
    sites_of,
    with_ranks,
)
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.files import remove_partials, taking_turns, write_atomically
from dd_lightning.host.waiting import wait_until
from dd_lightning.launch.local import LocalPlace
from dd_lightning.launch.sites.changes import write_changes
from dd_lightning.launch.sites.site_file import FOLDER, SiteFile, site_path, write_site_file
from dd_lightning.launch.sites.ssh import ATTACH, CHECK, STOP, SshSite
from dd_lightning.launch.sites.syncer_file import write_syncer_files
from dd_lightning.records.site_reports import STATES, UNREACHED, final_report
from dd_lightning.records.tape import TAPE, read_recent
from dd_lightning.scheduler import is_started_again
from dd_lightning.settings.masking import mask_text
from dd_lightning.settings.yaml_files import read_stored, write_stored
from dd_lightning.supervision.restarts import IN_ORDER
from dd_lightning.syncer.folder import CONFIG
from dd_lightning.syncer.opening import open_run
from dd_lightning.transport.keys import (
    ALLOWED_FILE,
    LEARNER,
    add_keys,
    key_file,
    load_dial_keys,
    read_allowed,
)

STOP_S = 30.0  # for the sites that SSH has started to leave, once the run is over


def run_at_sites(settings: Settings, folder: Path, view: View) -> Outcome:
    """Carry out a run whose learners are sites."""
    command = settings.launcher.ssh_command
    uses_ssh = any(site.ssh for site in settings.experiment.sites.values())
    if uses_ssh and not shutil.which("".join(shlex.split(command)[:1])):
        raise refuse("launcher.ssh_command", command, "OpenSSH's client", "Install it.")
    return HomePlace(settings, folder, view.say).run(view)


class HomePlace(LocalPlace):
    """Has the syncers and the evaluator, and connects to each site that has `ssh`."""

    def __init__(self, settings: Settings, folder: Path, say: Callable[[str], None]) -> None:
        super().__init__(settings, folder, say)
        self._names: list[str] = []
        self._remote: dict[str, SshSite] = {}
        self._keys: dict[str, bytes] = {}  # that the sites' files were written with
        self._changed_ns: list[int] = []
        self._troubles: dict[str, str] = {}  # of the SSH sites, as the syncer was told

    def start(self) -> None:
        """Start the syncer, then the SSH sites. In a new run all must first pass their check."""
        for state in self.folder.glob(f"learners/*/{STATES}"):
            state.unlink()  # of an earlier launch
        for trouble in self.folder.glob(UNREACHED.format("*")):
            trouble.unlink()
        write_changes(self.folder, self.settings.values)
        for line in write_syncer_files(self.folder, self.settings):
            self.say(line)
        super().start()
        if self.settings.resume is not None:  # they may be training, and one may be gone for good
            self._invite(ATTACH)
            return
        self._invite(CHECK)
        sites = self._remote.values()
        timeout_s = self.settings.launcher.queue_s
        _wait(sites, timeout_s, lambda: self.interrupt.requested)
        if self.interrupt.requested:
            return
        late = f"its check has not ended within launcher.queue_s = {timeout_s:g} s"
        if failed := [site for site in sites if site.exit_code != ExitCode.FINISHED]:
            lines = (
                f"site {site.name}: {site.last_line if site.exit_code else late}" for site in failed
            )
            raise OSError("\n".join(lines))

    def expects_learners(self) -> bool:
        """Return whether some site may still train.

        Raises OSError if every site has failed, or has ended without joining the run.
        """
        ends = self._ends()
        if len(ends) < len(self._names) or not ends:
            return True
        codes = {code for code, _ in ends.values()}
        if codes.isdisjoint(IN_ORDER):
            raise OSError("every site has failed")
        if codes == {ExitCode.FINISHED} and not any(self.folder.glob("syncer/*.ckpt")):
            raise OSError(
                "every site ended without joining the run. Give the program's Trainer "
                'strategy="decoupled_diloco".'
            )
        return ExitCode.FINISHED not in codes  # those that left may return; the syncer bounds that

    def end(self) -> list[str]:
        """End the syncers. Return a sentence for each site that has failed.

        The sites end too only if the run is over, or is stopped on purpose. Else they train on.
        """
        started = [site for site in self._remote.values() if site.action == ATTACH]
        is_over = self._is_over()
        syncers = self.jobs.syncers()
        if not is_over:
            self.keep_run_open()
        try:
            self.leave_if_evicted(is_default=False)
            problems = super().end()
            if any(syncer.exit_code() == ExitCode.FAILED for syncer in syncers):
                is_over = False  # it could not save, so only the sites hold the latest training
            for site in started:
                site.poll(connects=False)
            for name, (code, reason) in self._ends().items():
                is_reported = name in self._remote and not started  # by `start`
                if code not in IN_ORDER and not is_reported:
                    problems.append(f"site {name} has failed: {reason}")
            if not is_over and len(self._ends()) < len(self._names):
                self.say("the sites train on, and return when the run is resumed")
            running = [site for site in started if site.exit_code is None and is_over]
            for site in running:
                site.begin(STOP)
            _wait(running, STOP_S)
            for site in running:
                if site.exit_code != ExitCode.FINISHED:
                    self.say(f"warning: site {site.name} may still run: {site.last_line}")
        finally:
            for site in self._remote.values():
                site.close()
        return problems

    def _is_over(self) -> bool:
        """Return whether the operator has stopped the run, or the syncer has ended it in order."""
        if self.interrupt.signal == signal.SIGINT:
            return True
        if self.interrupt.signal == signal.SIGTERM and not is_started_again(default=True):
            return True
        rows = read_recent(self.folder / TAPE) if (self.folder / TAPE).exists() else ()
        marks = [row.get("status") for row in rows if row["event"] in ("syncer_start", "run_end")]
        has_ended_in_order = bool(marks) and marks[-1] in ("finished", "interrupted")
        return bool(self._names) and has_ended_in_order

    def sleep(self, seconds: float) -> None:
        """Poll the SSH connections, invite sites that were added, and then sleep."""
        self._invite(CHECK)
        for site in self._remote.values():
            if site.exit_code is None:
                site.poll(connects=final_report(self.folder, site.name) is None)
                if site.exit_code not in (None, *IN_ORDER):
                    self.say(f"site {site.name}: {site.last_line}")
            if site.action == CHECK and site.exit_code == ExitCode.FINISHED:
                self.say(f"site {site.name}: {site.last_line}")
                site.begin(ATTACH)
            self._tell_trouble(site)
        super().sleep(seconds)

    def _tell_trouble(self, site: SshSite) -> None:
        """Leave word for the syncer, whose status shows why a site is absent."""
        if site.trouble == self._troubles.get(site.name, ""):
            return
        file = self.folder / UNREACHED.format(site.name)
        with contextlib.suppress(OSError):  # a full disk ends no run
            if site.trouble:
                write_atomically(file, mask_text(site.trouble), private=True)
            else:
                file.unlink(missing_ok=True)
            self._troubles[site.name] = site.trouble

    def _invite(self, action: str) -> None:
        """Write the files of the sites that are new or have a new key, and connect to them."""
        config = self.folder / CONFIG
        changed_ns = [file.stat().st_mtime_ns for file in (config, self.folder / KEYS)]
        if changed_ns != self._changed_ns:
            self._changed_ns = changed_ns
            with taking_turns(config):
                self._invite_all(read_stored(config), action)

    def _invite_all(self, values: Mapping[str, Any], action: str) -> None:
        keys = self.folder / KEYS
        for name, site in sites_of(values).items():
            try:
                key = load_dial_keys(key_file(keys, LEARNER, name)).public
                if name not in self._names and key not in read_allowed(keys / ALLOWED_FILE):
                    raise SettingError("its key was revoked")
            except SettingError as error:  # it was revoked, and its key is not replaced yet
                if self._keys.get(name) != b"":
                    self.say(f"site {name} gets no file: {error}")
                self._keys[name] = b""
                continue
            if key == self._keys.get(name):
                continue
            self._keys[name] = key
            if name in self._names:
                for state in (self.folder / "learners" / name).glob(STATES):
                    state.unlink()  # it may have ended for its old key
            else:
                self._names.append(name)
            file = write_site_file(self.folder, values, name)
            self.say(_next_step(self.folder, file, site))
            if name in self._remote:
                self._remote[name].begin(ATTACH)
            elif site.ssh is not None:
                launcher = self.settings.launcher
                self._remote[name] = SshSite(name, site, launcher, self.folder, self.say)
                self._remote[name].begin(action)

    def _ends(self) -> dict[str, tuple[int, str]]:
        """Return the exit code and the reason of each site that has ended for good."""
        ends = {}
        for name in self._names:
            report = final_report(self.folder, name)
            site = self._remote.get(name)
            if report is not None and report.exit_code is not None:
                ends[name] = (report.exit_code, report.reason)
            elif site is not None and (site.exit_code or site.is_given_up):
                ends[name] = (site.exit_code or ExitCode.FAILED, site.last_line)
        return ends


def _wait(
    sites: Collection[SshSite], timeout_s: float, gives_up: Callable[[], bool] = lambda: False
) -> None:
    """Poll the sites until their commands have ended, time is up, or `gives_up()` is true."""

    def have_ended() -> bool:
        for site in sites:
            site.poll()
        return all(site.exit_code is not None for site in sites)

    wait_until(lambda: have_ended() or gives_up(), timeout_s)


def _next_step(run: Path, file: SiteFile, site: Site) -> str:
    """Return the line that tells the user how a site is started, and what it will do."""
    path = site_path(run, file.name)
    step = f"copy {path} there and run `dd-lightning join {shlex.quote(path.name)}`"
    step += f", which connects to {file.address}"
    start = f"the launcher starts it on {site.ssh}" if site.ssh else step
    task = file.settings["task"]
    runs = f"; it runs `{command_line(task)}`" if "script" in task else ""
    return f"site {file.name}: {start}{runs}{_idle_gpus_clause(file, site)}{file.share_clause}"


def _idle_gpus_clause(file: SiteFile, site: Site) -> str:
    gpus = site.own_gpus
    if gpus is None or "script" in file.settings["task"]:
        return ""
    used = file.settings["learner"]["devices"] * site.nodes
    if used >= gpus.number:
        return ""
    return f"; it uses {used} of its {gpus.number} GPUs (learner.devices)"


def add_site(run: Path, name: str, entry: Mapping[str, Any]) -> list[str]:
    """Add a site, which a running launcher then starts. Return the lines to show the user."""
    if not (run / FOLDER).is_dir() or not (run / CONFIG).is_file():
        raise refuse("RUN", str(run), f"the folder of a run that launcher={SITES} has started")
    with taking_turns(run / CONFIG):
        return _add_site(run, name, entry)


def _add_site(run: Path, name: str, entry: Mapping[str, Any]) -> list[str]:
    """The site counts once `config.yaml` has it, which is written last."""
    values = open_run(run).settings
    if not isinstance(launcher := values.get("launcher"), dict) or not launcher.get("sites"):
        raise SettingError(f"{run / CONFIG} names no sites; put back the file that the run wrote.")
    site = read_site(name, entry)
    entries = values["launcher"]["sites"]
    if name in entries:
        raise SettingError(f"the run has a site {name} already, with {site_path(run, name)}.")
    check_site(values, name, site)
    entries[name] = with_ranks(entry, values)
    key = key_file(run / KEYS, LEARNER, name)  # an attempt that was killed may have made it
    if not (key.exists() and load_dial_keys(key).public in read_allowed(run / KEYS / ALLOWED_FILE)):
        add_keys(run / KEYS, [name])
    remove_partials(site_path(run, name))
    file = write_site_file(run, values, name)
    write_stored(run / CONFIG, values)
    lines = [_next_step(run, file, site)]
    share = file.share
    if share.slot is None and values["algorithm"].get("max_learners"):
        lines += ["warning: algorithm.max_learners is reached, so it is let in once a site is gone"]
    return lines
