"""A site's connection to the syncer for checks and reports, separate from its learner's."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from dd_lightning.errors import OutageError, SettingError
from dd_lightning.experiment.settings.site_settings import RUN_DATASET
from dd_lightning.records.data_account import ACCOUNT, Account
from dd_lightning.records.site_reports import (
    MOST_CHARACTERS,
    MOST_WARNINGS,
    REPORT,
    SiteReport,
    kind_of,
)
from dd_lightning.settings.masking import mask_text
from dd_lightning.transport.addresses import each_syncer, locate
from dd_lightning.transport.keys import DialKeys, about_keys
from dd_lightning.transport.learner_channel import KeyRefused, OperatorChannel
from dd_lightning.transport.proxies import ProxyRefused
from dd_lightning.transport.rendezvous import ProtocolMismatch, lookup

ATTEMPT_S = 5.0
PAUSE_S = 1.0


class Uplink:
    """Sends one rank's data accounts, warnings and exit code to the syncer.

    Args:
        syncer: returns the syncer's present address, in the form of `DD_SYNCER`.
        accounts: the folder into which the learner writes its data accounts.
        about: returns a report with the fields that describe the site.
    """

    def __init__(
        self,
        syncer: Callable[[], str],
        keys: DialKeys,
        accounts: Path,
        about: Callable[[], SiteReport],
    ) -> None:
        self._syncer = syncer
        self.keys = keys
        self._accounts = accounts
        self._about = about
        self.status: dict[str, Any] = {}  # of the run, at rank 0's last report
        self.wants_status = False  # although this is another rank
        self.changes: dict[str, Any] = {}  # of the run's settings, as of the last report
        self._unsent: dict[str, str] = {}  # warnings, by kind
        self._logged: dict[str, str] = {}  # likewise, of the learner's log

    def warn(self, text: str) -> None:
        """Add a warning to the next report."""
        if len(self._unsent) < MOST_WARNINGS:
            self._unsent.setdefault(kind_of(text), mask_text(text)[:MOST_CHARACTERS])

    def quote(self, text: str) -> None:
        """Add a warning of the learner's log to the next report. The run shows it as a note."""
        if len(self._logged) < MOST_WARNINGS:
            self._logged.setdefault(kind_of(text), mask_text(text)[:MOST_CHARACTERS])

    def report(
        self,
        within_s: float = 0.0,
        exit_code: int | None = None,
        reason: str = "",
        gives_up: Callable[[], bool] = lambda: False,
        state: str = "",
    ) -> None:
        """Send a report, retrying for `within_s` seconds or until `gives_up()` is true.

        `state` and `reason` say why the site's learner is not connected.

        Raises:
            SettingError: the syncer has another key or version, or it or the proxy refuses us.
            OutageError: the syncer could not be reached.
        """
        warnings = dict(self._unsent)
        self.status = {}
        logged = dict(self._logged)
        reason = mask_text(reason)[:MOST_CHARACTERS]
        report = msgspec.structs.replace(
            self._about(),
            exit_code=exit_code,
            reason=reason,
            accounts=self._own_accounts(),
            warnings=tuple(warnings.values()),
            logged=tuple(logged.values()),
            state=state,
        )
        deadline = time.monotonic() + within_s
        while True:
            try:
                self._send(report)
                break
            except (KeyRefused, ProtocolMismatch, ProxyRefused) as error:
                raise SettingError(str(error)) from error
            except OSError as error:
                if time.monotonic() + PAUSE_S > deadline or gives_up():
                    raise OutageError(f"the syncer cannot be reached: {error}") from error
            time.sleep(PAUSE_S)
        for kind in warnings:
            self._unsent.pop(kind, None)
        for kind in logged:
            self._logged.pop(kind, None)

    def check_other_syncers(self) -> None:
        """Raise OutageError unless the syncers after the first, which get no reports, answer."""
        for index, where in enumerate(each_syncer(self._syncer())[1:], 1):
            try:
                lookup(str(locate(where)), ATTEMPT_S)
            except OSError as error:
                raise OutageError(f"syncer {index} cannot be reached: {error}") from error

    def _send(self, report: SiteReport) -> None:
        address = str(locate(each_syncer(self._syncer())[0]))
        endpoint = lookup(address, ATTEMPT_S)
        if about_keys(self.keys, endpoint.key_fingerprint, ""):
            raise SettingError(
                f"its key is for the syncer {self.keys.fingerprint}, and the one at {address} is "
                f"{endpoint.key_fingerprint or 'without keys'}. Every run writes new files: copy "
                "this site's again."
            )
        channel = OperatorChannel(endpoint, connect_timeout_s=ATTEMPT_S, keys=self.keys)
        with contextlib.closing(channel):
            answer = channel.ask(REPORT, ATTEMPT_S, body=msgspec.to_builtins(report))
            self.changes = answer["changes"]
            if report.rank == 0 or self.wants_status:
                with contextlib.suppress(OSError):  # the report has arrived, which is what counts
                    self.status = channel.ask("status", ATTEMPT_S)

    def _own_accounts(self) -> dict[str, dict[str, Any]]:
        """Return the data accounts that this rank reports, by file name.

        If all ranks report, each sends only its own files, since the nodes may share no disk.
        """
        accounts = {}
        about = self._about()
        for file in sorted(self._accounts.glob(f"{ACCOUNT}*.json")):
            rank = re.search(r"-rank(\d+)", file.name)
            if (int(rank[1]) if rank else 0) % about.ranks == about.rank:
                account = Account.load(file)
                if about.dataset != RUN_DATASET:
                    account.label(about.dataset)
                accounts[file.name] = account.to_dict()
        return accounts
