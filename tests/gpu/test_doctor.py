"""`doctor --learner` on two nodes with a GPU each."""

import os
import socket

import pytest

from dd_lightning.commands import rehearsal, rehearsal_nodes

pytestmark = [pytest.mark.integration, pytest.mark.virtual]


def nodes_that_differ(folder):
    """Return the findings of one of two ranks, each with a host, an id and a folder of its own."""
    number = int(os.environ["LOCAL_RANK"])
    socket.gethostname = lambda: f"node-{number}"
    os.environ["DD_LEARNER"] = f"learner-{number}"
    (folder / str(number)).mkdir()
    rehearsal_nodes.SEEN_WITHIN_S = 0.2
    rehearsal._bounded = lambda name, check, _: in_this_thread(name, check)
    rank = rehearsal.Rank(number, number, 2, f"127.0.0.1:{os.environ['MASTER_PORT']}")
    found = rehearsal.rehearse(rank, None, None, 120, folder / str(number), 1e6)
    return {one.check: one for one in found}


def in_this_thread(name, check):
    """Emulated kernels run only in the thread that has started the emulator."""
    try:
        return rehearsal.Finding(name, True, check())
    except ValueError as error:
        return rehearsal.Finding(name, False, str(error))


def test_an_id_and_a_folder_that_differ_are_named_and_the_boundary_is_timed(gpus, tmp_path):
    first, second = gpus.run_ranks(2, nodes_that_differ, tmp_path)
    for found in (first, second):
        assert "learner-0 on node-0 and learner-1 on node-1" in found["id"].text
        assert "does not appear on node-1" in found["folder"].text
        assert not found["id"].works and not found["folder"].works and found["boundary"].works
    assert "all ranks wait" in first["boundary"].text
    assert not [*(tmp_path / "0").iterdir()]
