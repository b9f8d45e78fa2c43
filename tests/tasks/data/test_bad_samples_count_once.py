"""A bad sample is counted once, also where a restarted learner or another one meets it again."""

import pytest

from dd_lightning.records.data_account import Account, read_account
from dd_lightning.tasks.data.records import BadSample, Inspector, Record

pytestmark = pytest.mark.unit


def met(*names, source="shards"):
    inspector = Inspector(source, 1, Account())
    for name in names:
        inspector.accept(Record(name, 0, 0.0, None, str), BadSample("no image"))
    return inspector.account


def test_a_restarted_reader_counts_only_what_is_new(tmp_path):
    met("a", "b").write(tmp_path / "account.json")
    account = Account.load(tmp_path / "account.json")
    for name in "bca":  # each batch brings an account of its own
        account.add(met(name))
    assert account.count("skipped") == 3


def test_the_learner_that_takes_over_a_slot_adds_only_what_is_new(tmp_path):
    accounts = met("a", "b"), met("b", "c"), met("a", source="other shards")
    for learner, account in enumerate(accounts):
        account.write(tmp_path / f"learners/{learner}/data_account.json")
    total = read_account(tmp_path)
    assert total.count("skipped") == 4 and "known" not in total.to_dict()
