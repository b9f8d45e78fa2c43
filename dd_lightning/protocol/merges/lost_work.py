"""Books the tokens that learners have lost, once no open round can merge them any more.

When a learner applies a new version, that overwrites its unmerged steps. They are not lost yet,
since an upload with them may still be on its way to an open round.
"""

from __future__ import annotations

from dd_lightning.protocol.members import Member
from dd_lightning.protocol.run_state import RunState


class LostWork:
    """Holds lost tokens until their round closes. `accounts.py` keeps the sums."""

    def __init__(self, run: RunState) -> None:
        self.run = run
        # losses still to book: (incarnation, fragment, tokens settled up to) to the member and the
        # cut id that its message carried
        self.waiting_applies: dict[tuple[str, int, int], tuple[Member, str]] = {}

    def holds(
        self, member: Member, fragment: int, odometer: int, tokens: int, cut: str = ""
    ) -> None:
        """Note the learner's unmerged tokens of a fragment. All earlier ones are merged or lost."""
        account = member.account
        settled = odometer - tokens
        account.saw(odometer)
        if settled > account.settled(fragment):
            self.waiting_applies[account.incarnation, fragment, settled] = (member, cut)

    def is_unsettled(self, learner: str) -> bool:
        """Return whether a round may still merge the learner's work, or book a loss of it."""
        run = self.run
        return (
            any(
                round_.was_asked(learner) or learner in round_.awaiting for round_ in run.book.all()
            )
            or any(learner in inbox for inbox in run.book.final_inbox.values())
            or any(member.learner == learner for member, _ in self.waiting_applies.values())
        )

    def book(self) -> None:
        """Book the losses whose round has closed, and close the accounts of ended processes."""
        run = self.run
        busy = {round_.fragment for round_ in run.book.all()}
        cause = "mixed" if run.config.algorithm.apply == "mix" else ""
        for (incarnation, fragment, settled), (member, cut) in list(self.waiting_applies.items()):
            if fragment not in busy and not run.is_postponed(cut):
                member.account.advance(fragment, settled, cause, run.book_loss)
                del self.waiting_applies[incarnation, fragment, settled]
        ended = [account for account in run.tokens.accounts.values() if account.ended]
        if not ended:
            return
        unbooked = {incarnation for incarnation, _, _ in self.waiting_applies}
        uploads = [upload for round_ in run.book.all() for upload in round_.ordered()]
        for inbox in run.book.final_inbox.values():
            uploads += inbox.values()
        unbooked |= {upload.incarnation for upload in uploads}
        for account in ended:
            if account.incarnation not in unbooked:
                if not account.closed:
                    account.close(run.book_loss)
                if run.superseded(account):
                    run.fold(account)
