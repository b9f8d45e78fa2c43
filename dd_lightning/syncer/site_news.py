"""Tells the core what is known of the sites apart from their learners' own messages.

That comes from the reports of `dd-lightning join`, the allow-list, and the launcher's SSH.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from dd_lightning.protocol.run_state import RunState
from dd_lightning.protocol.sites.site_states import STARTING, UNREACHABLE
from dd_lightning.records.site_reports import UNREACHED, SiteReports


class SiteNews:
    """Belongs to the server thread, which alone may change the core."""

    def __init__(self, run: RunState, run_dir: Path) -> None:
        self._run = run
        self._run_dir = run_dir
        self.reports = SiteReports(
            run_dir,
            warn=lambda text: run.warn_once(text, text),
            known=lambda: run.notices.warned.values(),
            set_problem=self._set_problem,
            note=lambda text: run.note(text),
            explain=lambda *absence: run.attendance.explain(*absence),
        )

    def _set_problem(self, key: str, text: str) -> None:
        if text != self._run.notices.warned.get(key):
            self._run.end_problem(key)
        if text:
            self._run.report_problem(key, text)

    def look(self, allowed: set[str] | None, now: float) -> None:
        """Take the learners on the allow-list, if the run has one, and the launcher's word."""
        with contextlib.suppress(OSError):  # the disk is still full
            self.reports.store()
        if allowed is None:
            return
        run = self._run
        run.attendance.follow_keys(allowed, now)
        for site in run.exits.revoked:  # it can no longer report that its problem is over
            for key in [key for key in run.notices.problems if key.startswith(f"site {site} ")]:
                run.end_problem(key)
        for site, absence in run.attendance.absent().items() if run.config.planned else ():
            reason = ""
            with contextlib.suppress(OSError):
                reason = (self._run_dir / UNREACHED.format(site)).read_text()
            if reason:
                run.attendance.explain(site, UNREACHABLE, reason)
            elif absence.state == UNREACHABLE:
                run.attendance.explain(site, STARTING)
