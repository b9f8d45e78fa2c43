"""Follows a running site's settings, which a resume or a new file may change."""

from __future__ import annotations

import contextlib
from typing import Any

from dd_lightning.errors import OutageError, SettingError
from dd_lightning.experiment.settings.experiment import Experiment
from dd_lightning.experiment.settings.syncer_settings import MAX_STEPS
from dd_lightning.host.waiting import repeating
from dd_lightning.launch.sites.changes import ARGUMENTS, current_settings, trains_alike
from dd_lightning.launch.sites.local_site import LocalSite
from dd_lightning.launch.sites.site_file import (
    FileWatch,
    SiteFile,
    write_private,
)
from dd_lightning.launch.sites.uplink import Uplink
from dd_lightning.settings.masking import mask
from dd_lightning.settings.nested import value_at
from dd_lightning.settings.reading import read_struct
from dd_lightning.transport.keys import load_dial_keys

CURRENT = "current.yaml"  # the file's settings with the run's changes, as the learner reads them
OUTDATED = "its learner trains with settings that the run has changed. Restart it to take them"
HAND_IN_MERGES = 2  # of each fragment, after which the syncer has what a learner has trained alone
FOLLOW_S = 1.0  # between two looks at the site's file


class Updates:
    """Knows the site's present settings, and decides when its learner must restart for them.

    Args:
        given: watches the file that `join` was given.
    """

    def __init__(self, site: LocalSite, uplink: Uplink, given: FileWatch) -> None:
        self.may_restart = False  # whether this process, and not a scheduler, restarts the learner
        self.must_restart = False
        self._site = site
        self._uplink = uplink
        self._given = given
        self._started_with: dict[str, Any] | None = None  # the settings of the running learner
        self._restart_at: int | None = None  # the run's merges

    def before_start(self, trains: bool) -> None:
        """Forget the last start, and write the settings for a learner that is to train."""
        self._started_with = None
        self._restart_at = None
        self.must_restart = False
        if trains:
            self._started_with = self.write_current()

    @property
    def is_extended(self) -> bool:
        """Whether the run's length may have changed since the learner was started."""
        before = self._started_with
        if not before:
            return False
        now, _ = self._current()
        return any(value_at(before, key) != value_at(now, key) for key in (MAX_STEPS, ARGUMENTS))

    @property
    def experiment(self) -> Experiment:
        return read_struct(Experiment, self._current()[0])

    def write_current(self) -> dict[str, Any]:
        """Write and return the settings for a start. Raises SettingError if the file is stale."""
        self.refuse_stale_file()
        settings, _ = self._current()
        write_private(self._site.folder / CURRENT, settings)
        if self._site.rank == 0:
            for key, value in self._uplink.changes.items():
                if value_at(settings, key) != value_at(self._site.file.settings, key):
                    self._site.say(f"takes {key}={mask(value, key)} from the run")
                elif value_at(self._site.file.own, key) not in (None, value):
                    self._uplink.warn(
                        f"it keeps the {key} that `join` was given, and not the run's"
                    )
        return settings

    def plan_restart(self, status: dict[str, Any]) -> None:
        """Restart a task's outdated learner, once it has handed in the work of the outage."""
        state = status["learners"].get(self._site.file.name, {}).get("state")
        if state != "training" or not (self._takes_changes and self._is_outdated):
            self._restart_at = None
        elif self._restart_at is None:
            self._restart_at = status["merges"] + HAND_IN_MERGES * len(status["versions"])
        elif status["merges"] >= self._restart_at:
            self.must_restart = True

    def problem(self) -> str:
        """Return why the learner lacks the run's settings, if its operator has to act."""
        if self._site.rank:
            return ""
        stays_outdated = self._is_outdated and not self._takes_changes
        return self._current()[1] or (OUTDATED if stays_outdated else "")

    def refuse_stale_file(self) -> None:
        """Raise SettingError if the run has a change that only a new file may bring."""
        if stale := self._current()[1]:
            with contextlib.suppress(OutageError):
                self._uplink.report()  # the run names the problem, and waits for this site
            raise SettingError(f"{stale}, and join with it.")

    def following(self) -> contextlib.AbstractContextManager[None]:
        """Take a new file that is copied over the given one, or that another `join` unpacks.

        Its address holds at once, and a new key restarts the learner. Its other settings are taken
        as the run's changes are.
        """
        watches = (self._given, FileWatch(self._site.copy))

        def follow() -> None:
            try:
                for watch in watches:
                    self._take(watch.new_file() or self._site.file)
            except (SettingError, OSError) as error:
                self._site.say(f"its new file is not taken: {error}")

        return repeating(follow, FOLLOW_S)

    def _take(self, file: SiteFile) -> None:
        """Switch to a site file if it differs from the present one. Raises SettingError."""
        if file.stem != self._site.file.stem:
            raise SettingError("it is of another site or another run")
        if file != self._site.file:
            has_new_key = file.public != self._site.file.public
            self._site.file = file
            self._site.unpack()
            self._uplink.keys = load_dial_keys(self._site.copy)
            self._uplink.changes = {}
            self.must_restart |= has_new_key and self.may_restart
            self._site.say(f"has a new file, and connects to {file.address}")

    def _current(self) -> tuple[dict[str, Any], str]:
        """Return the settings with the run's changes; or else the file's, and why it is stale."""
        try:
            return current_settings(self._site.file, self._uplink.changes), ""
        except SettingError as error:
            return self._site.file.settings, str(error)

    @property
    def _is_outdated(self) -> bool:
        """Whether the learner was started with settings that have changed since."""
        settings, stale = self._current()
        before = self._started_with
        return not stale and before is not None and not trains_alike(before, settings)

    @property
    def _takes_changes(self) -> bool:
        """Whether the learner is restarted for a change. A script may save nothing at SIGTERM."""
        return self.may_restart and "script" not in self._site.file.settings["task"]
