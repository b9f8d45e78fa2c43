"""Shared and exclusive locks on a file that holds data."""

import pytest

from dd_lightning.locks import could_lock, lock, try_lock, unlock

pytestmark = pytest.mark.unit


@pytest.mark.parametrize("holder_shares", [True, False])
@pytest.mark.parametrize("other_shares", [True, False])
def test_only_readers_hold_a_lock_together(tmp_path, holder_shares, other_shares):
    path = tmp_path / "job"
    path.write_text("kept")
    with path.open("r+") as holder, path.open("r+") as other:
        lock(holder, shared=holder_shares)
        assert could_lock(other, 0.01, shared=other_shares) == (holder_shares and other_shares)
        assert try_lock(holder), "asking has left a lock behind"
        unlock(holder)
        assert try_lock(other)
    assert path.read_text() == "kept"
