"""Where a resumed syncer listens when something else has taken one of its ports."""

import socket

import pytest

from dd_lightning.records import read_tape
from dd_lightning.syncer import command
from dd_lightning.transport.addresses import locate, parse_address
from dd_lightning.transport.rendezvous import lookup
from tests.syncer_process import END_S, SETTINGS, Syncer, until

pytestmark = [pytest.mark.integration, pytest.mark.patient]


@pytest.fixture
def old(tmp_path):
    """The address of a syncer that was killed."""
    syncer = Syncer(tmp_path / "run", *SETTINGS)
    syncer.kill()
    return parse_address(syncer.address)


def warnings_of(run):
    return [one["text"] for one in read_tape(run / "tape.jsonl") if one["event"] == "warning"]


@pytest.mark.parametrize("taken", [0, 1], ids=["store", "channel"])
def test_with_port_0_it_moves_and_says_so(tmp_path, old, taken):
    run = tmp_path / "run"
    with socket.create_server((old.host, old.port + taken)):
        syncer = Syncer(run, "--resume")
    try:
        assert str(locate(str(run))) == syncer.address != str(old)
        assert lookup(syncer.address, END_S).channel_port == locate(str(run)).port + 1
        socket.create_server((old.host, old.port + 1 - taken)).close()  # it has let the other go
        until(lambda: bool(warnings_of(run)))
    finally:
        syncer.kill()
    (said,) = warnings_of(run)
    assert f"listens at {syncer.address}" in said and f"--listen {old}" in said
    assert said in (tmp_path / "syncer.err").read_text()


def test_a_port_that_was_given_is_never_replaced(tmp_path, old, capsys):
    run = str(tmp_path / "run")
    with socket.create_server((old.host, old.port + 1)):
        assert command.main(["--run-dir", run, "--resume", "--listen", str(old)]) == 1
    assert f"port {old.port + 1}" in capsys.readouterr().err
    assert locate(run) == old
