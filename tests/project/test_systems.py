"""A system that cannot run a command is told so in one line."""

from types import SimpleNamespace

import pytest

from dd_lightning import SettingError, cli
from dd_lightning.supervision import forks

pytestmark = pytest.mark.unit


def test_windows_is_sent_to_wsl(monkeypatch, capsys):
    monkeypatch.setattr(cli, "sys", SimpleNamespace(platform="win32"))
    assert cli.main(["syncer"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "needs Linux" in line and "WSL 2" in line


def test_no_process_is_forked_on_macos(monkeypatch):
    monkeypatch.setattr(forks, "sys", SimpleNamespace(platform="darwin"))
    with pytest.raises(SettingError, match="needs Linux, and this system is darwin"):
        forks.ForkServer((), {})
