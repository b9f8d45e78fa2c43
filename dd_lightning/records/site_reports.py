"""What `dd-lightning join` sends home, and how the run's folder keeps it in `learners/NAME`."""

from __future__ import annotations

import contextlib
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from dd_lightning.checksums import DamagedFile, read_json, write_json
from dd_lightning.records.data_account import ACCOUNT, Account

REPORT = "report"  # `Query.what`
STATES = "site-*.json"  # a rank's newest report, without accounts and warnings
MOST_CHARACTERS = 1000
MOST_WARNINGS = 32  # of one site
MOST_FILES = 8192  # of one site
CHANGES = "sites/{}.changes.json"  # the settings that the answer brings to a site
UNREACHED = "sites/{}.unreachable"  # why the launcher's SSH does not reach a site, while that lasts
Line = Annotated[str, Meta(max_length=MOST_CHARACTERS)]
AccountFile = Annotated[str, Meta(pattern=rf"^{ACCOUNT}[\w-]{{0,64}}\.json\Z")]


class SiteReport(msgspec.Struct, frozen=True, kw_only=True):
    """A site's report to home. Receiving it twice has the same effect as receiving it once."""

    rank: Annotated[int, Meta(ge=0, lt=MOST_FILES)] = 0
    ranks: Annotated[int, Meta(ge=1, le=MOST_FILES)] = 1  # that report for this site
    dataset: Line = ""  # the label of its files
    exit_code: int | None = None  # None: it runs, or will be started again
    reason: Line = ""  # of a failure
    accounts: dict[AccountFile, dict[str, Any]] = {}
    warnings: tuple[Line, ...] = ()
    problem: Line = ""  # that lasts, such as a full disk; "" ends the one before
    logged: tuple[Line, ...] = ()  # warnings in its learner's log, which may be long outdated
    state: Line = ""  # of a learner that is not connected, as in `protocol/sites/attendance.py`


def kind_of(warning: str) -> str:
    """Return a key that is equal for warnings that differ only in their numbers."""
    return re.sub(r"\d+", "0", warning)


class SiteReports:
    """Stores the reports that reach a syncer, and passes their warnings on to `warn`.

    Args:
        known: returns the run's warnings so far, so that a warning which a learner has already sent
            itself is not repeated.
        set_problem: makes a text the run's problem under a key; "" ends that problem.
        note: is given the lines of a site's log.
        explain: is given a site, the state of its absent learner, and the reason.
    """

    def __init__(
        self,
        run: Path,
        warn: Callable[[str], None],
        known: Callable[[], Iterable[str]] = tuple,
        set_problem: Callable[[str, str], None] = lambda key, text: None,
        note: Callable[[str], None] = lambda text: None,
        explain: Callable[[str, str, str], None] = lambda site, state, reason: None,
    ) -> None:
        self._note = note
        self._explain = explain
        self._noted: dict[str, set[str]] = defaultdict(set)
        self._run = run
        self._warn = warn
        self._known = known
        self._set_problem = set_problem
        self._warned: dict[str, set[str]] = defaultdict(set)
        self._files: dict[str, set[str]] = defaultdict(set)
        self._unstored: dict[Path, Callable[[Path], None]] = {}
        self._listings: dict[str, tuple[str, list[tuple[int, int]]]] = {}

    def take(self, site: str, body: Mapping[str, Any]) -> dict[str, Any]:
        """Store a site's report and return the answer. Raises ValueError and OSError."""
        if site in ("", "..") or Path(site).name != site:
            raise ValueError("a report needs the key of a site")
        report = msgspec.convert(body, SiteReport)
        accounts = {name: _checked(values) for name, values in report.accounts.items()}
        if len(self._files[site] | accounts.keys()) > MOST_FILES:
            raise ValueError(f"a site may send {MOST_FILES} data accounts")
        self._files[site] |= accounts.keys()
        remarks = {key.partition(": ")[2] for key in self._known() if key.startswith("learner ")}
        for text in report.warnings:
            if text not in remarks:
                self._warn_once(site, text)
        for text in report.logged:
            if text not in remarks and _is_news(self._noted[site], text):
                self._note(f"site {site} has logged: {_printable(text)}")
        if report.state:
            self._explain(site, report.state, _printable(report.reason))
        problem = report.problem and f"site {site}: {_printable(report.problem)}"
        self._set_problem(f"site {site} {report.rank}", problem)
        folder = self._run / "learners" / site
        for name, account in accounts.items():
            self._unstored[folder / name] = account.write
            self._compare(site, report.dataset, account)
        reason = _printable(report.reason)
        state = msgspec.structs.replace(report, accounts={}, warnings=(), logged=(), reason=reason)
        file = folder / STATES.replace("*", str(report.rank))
        # The syncer's server must not wait for the disk, and the site reports again.
        self._unstored[file] = lambda path: write_json(path, state, fsync=False)
        self.store(folder)
        changes = self._run / CHANGES.format(site)
        fix = "A resume of the run writes it again."
        return {"changes": read_json(changes, dict, fix) if changes.exists() else {}}

    def store(self, folder: Path | None = None) -> None:
        """Write the files that are still to be written, or those of one site. Raises OSError.

        A full disk may refuse a site's last report, and the launcher waits for that one.
        """
        for path in [path for path in self._unstored if folder in (None, path.parent)]:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._unstored[path](path)
            del self._unstored[path]

    def _warn_once(self, site: str, text: str) -> None:
        if _is_news(self._warned[site], text):
            self._warn(f"site {site}: {_printable(text)}")

    def _compare(self, site: str, dataset: str, account: Account) -> None:
        """Warn where number and size of two sites' files contradict their `dataset`."""
        sources = [source for source in account.sources if source["role"] == "train"]
        listing = [(source["files"], source["bytes"]) for source in sources]
        if not listing or self._listings.get(site) == (dataset, listing):
            return
        self._listings[site] = (dataset, listing)
        for other, (label, theirs) in self._listings.items():
            if label == dataset and theirs != listing:
                self._warn_once(
                    site,
                    f"it divides the training files with {other}, whose files differ in number or "
                    "size, so some are never read. Give each a `dataset` of its own",
                )
            elif label != dataset and theirs == listing and all(size for _, size in listing):
                self._warn_once(
                    site,
                    f"its training files equal those of {other} in number and size. If they are "
                    "copies, give both the same `dataset`, so that they divide them",
                )


def _is_news(said: set[str], text: str) -> bool:
    """Add the text's kind to those that a site has `said`. Return whether to pass the text on."""
    if kind_of(text) in said or len(said) >= MOST_WARNINGS:
        return False
    said.add(kind_of(text))
    return True


def final_report(run: Path, site: str) -> SiteReport | None:
    """Return the last report of a site that has ended: a failure, or else that of rank 0."""
    reports: list[SiteReport] = []
    for file in (run / "learners" / site).glob(STATES):
        with contextlib.suppress(DamagedFile):  # as if the site had not reported
            reports.append(read_json(file, SiteReport, ""))
    ended = {report.rank: report for report in reports if report.exit_code is not None}
    first = ended.get(0)
    return first if first and (first.exit_code or ended.keys() >= {*range(first.ranks)}) else None


def _checked(values: Mapping[str, Any]) -> Account:
    """Parse a site's data account. Raises ValueError unless it can be added up and printed."""
    account = Account()
    try:
        account.add(Account.from_dict(values))
        account.lines()
    except (LookupError, TypeError, AttributeError) as error:
        raise ValueError(f"a data account is malformed: {error!r}") from error
    return account


def _printable(text: str) -> str:
    return "".join(character if character.isprintable() else " " for character in text)
