"""A site's own error is shown whatever its account does, and a connection is judged rightly.

The quick tests put a script in the place of ssh; the slow ones use OpenSSH on loopback.
"""

import contextlib
import os
import shutil
import subprocess
import time
from pathlib import Path

import msgspec
import psutil
import pytest

from dd_lightning.experiment.settings.site_settings import Site
from dd_lightning.launch.sites import remote_shell, ssh
from dd_lightning.launch.sites.site_file import site_path
from dd_lightning.launch.sites.ssh import ATTACH, CHECK, STOP, SshSite
from dd_lightning.transport.addresses import Ports, free_pair
from tests.netns.test_sites import debian  # noqa: F401 (a fixture)
from tests.sites import commands, settings_of, write_run
from tests.support.streamed_data import put

pytestmark = [pytest.mark.integration, pytest.mark.patient]
FAILS = "dd-lightning() { echo 'site lima: no GPU' >&2; return 2; }"
RUNS = "dd-lightning() { echo runs in the background; sleep 100; }"
LOGIN = "exec env -i HOME=$PWD PATH=/usr/bin:/bin bash -s"


class Home:
    """A launcher's end of one site, whose account has the system's default files."""

    def __init__(self, folder, written, close):
        self.folder, self.account, self.said, self._close = folder, folder / "account", [], close
        self.file, self._launcher = written
        self.account.mkdir()
        for file in Path("/etc/skel").glob(".[bp]*"):
            shutil.copy(file, self.account)
        for name in ("sites", "syncer"):
            (folder / name).mkdir()
        Ports(f"tcp://127.0.0.1:{free_pair('127.0.0.1')}").write(folder / "syncer")

    def dial(self, action, setup, login=LOGIN, command=None, tunnel=False):
        script = f'[ "$1" = -T ] || exit 1\ncd "{self.account}"; echo >> dials\n{login}'
        command = command or f"sh {put(self.folder / 'ssh.sh', script)}"
        entry = Site(ssh="site", setup=setup, tunnel=tunnel)
        self.file.changed(entry).write(site_path(self.folder, "lima"))
        launcher = msgspec.structs.replace(self._launcher, ssh_command=command)
        self.site = SshSite("lima", entry, launcher, self.folder, self.said.append)
        self._close.callback(self.site.close)
        self.site.begin(action)

    def until(self, condition):
        deadline = time.monotonic() + 60
        while not condition():
            assert time.monotonic() < deadline, (self.said, self.site.last_line)
            time.sleep(0.01)
            self.site.poll()

    def check(self, setup, **options):
        self.dial(CHECK, setup, **options)
        self.until(lambda: self.site.exit_code is not None)
        return self.site.exit_code, self.site.last_line


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    file = write_run(tmp_path_factory.mktemp("run"), ["lima"])["lima"]
    return file, settings_of(["lima"]).launcher


@pytest.fixture
def home(tmp_path, written, monkeypatch):
    monkeypatch.setattr(remote_shell, "HEARTBEAT_S", 0.1)
    with contextlib.ExitStack() as close:
        yield Home(tmp_path, written, close)


@pytest.mark.parametrize(
    ("file", "text"),
    [
        (".hushlogin", ""),
        (".bash_logout", "echo goodbye; exit 0"),
        (".bash_profile", "printf welcome; trap 'echo goodbye' EXIT"),
        (".bash_profile", "set -euxv"),
        (".bash_profile", "read answer; cat"),
        (".bash_profile", "sleep 100 &"),
        (".bash_profile", "exec sh"),
    ],
)
def test_the_sites_own_error_is_shown(home, file, text):
    put(home.account / file, text)
    assert home.check(FAILS) == (2, "no GPU")


@pytest.mark.parametrize(
    ("setup", "said"),
    [
        ("true\nsource .venv/bin/activate", "line 2 (source .venv/bin/activate): .venv/bin/act"),
        ("conda activate mine", "profile.d/conda.sh"),
        ("false", "line 1 (false): exit code 1"),
        ("if then", "`setup` has failed: syntax error"),
        ("exit 0", "its shell has ended before dd-lightning did"),
        ("echo 'false; true' > tool; . ./tool; false || true; [ -f x ] && . x", "no GPU"),
    ],
)
def test_setup_stops_at_the_line_that_fails(home, setup, said):
    code, line = home.check(f"{setup}\n{FAILS}")
    assert code and said in line


def test_a_traced_setup_leaves_no_secret_in_the_log(home):
    setup = f"set -x\nexport ANY=s3cR HF_TOKEN=long-s3cR\necho $HF_TOKEN\n{FAILS}"
    assert home.check(setup) == (2, "no GPU")
    log = (home.folder / "sites" / "lima.log").read_text()
    assert "+ export" in log and "s3cR" not in log and home.file.secret not in log


@pytest.mark.parametrize(
    ("error", "dials"), [("Permission denied (publickey)", 1), ("No route", 3)]
)
def test_only_an_outage_is_dialled_again(home, monkeypatch, error, dials):
    monkeypatch.setattr(ssh, "MOST_BACK_OFF_S", 0.0)
    home.dial(ATTACH, RUNS, f"echo '{error}'; exit 255")
    home.until(lambda: home.said)
    home.site.poll()
    home.until(lambda: error in home.site.last_line)
    assert home.site.exit_code is None and error in home.said[0]
    home.site.begin(STOP)
    home.until(lambda: home.site.exit_code)
    assert len((home.account / "dials").read_text()) == dials


def test_a_link_without_a_sign_of_life_is_lost(home, monkeypatch):
    home.dial(ATTACH, RUNS)
    home.until(lambda: (home.folder / "sites" / "lima.out").read_text().endswith("\n\n\n"))
    monkeypatch.setattr(ssh, "SILENCE_S", 0.0)
    home.until(lambda: "lost (no sign of life" in str(home.said))


@pytest.fixture
def sshd(home, debian):  # noqa: F811
    """Start an sshd with a private /etc/passwd, and name it in the file `config`."""
    folder, key = home.folder, home.folder / "key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    put(folder / "known", f"* {key.with_suffix('.pub').read_text()}")
    put(folder / "passwd", f"root:*:0:0::{home.account}:/bin/bash\nsshd:*:99:99::/:/bin/false\n")
    private = (
        "mount --bind passwd /etc/passwd && mount -t tmpfs -o mode=755 none /run && "
        'mkdir /run/sshd && exec "$0" "$@"'
    )
    libraries = str(next(debian.glob("usr/lib/*-linux-gnu")))
    with commands() as start:

        def serve(name, client="", server="StrictModes=no"):
            port = free_pair("127.0.0.1")
            with open(folder / "config", "a") as config:
                config.write(f"Host {name}\nHostName 127.0.0.1\nPort {port}\nIdentityFile {key}\n")
                config.write(f"IdentityAgent none\nUserKnownHostsFile {folder}/known\n{client}\n")
            options = (server, f"ListenAddress=127.0.0.1:{port}", f"AuthorizedKeysFile={key}.pub")
            words = ["unshare", "--mount", "sh", "-c", private, debian / "usr/sbin/sshd", "-De"]
            words += ["-f", os.devnull, "-h", key, *(f"-o{option}" for option in options)]
            running = start(folder, *words, LD_LIBRARY_PATH=libraries)
            running.until(lambda: "listening" in running.output)
            return running

        yield serve


@pytest.mark.slow
@pytest.mark.netns
@pytest.mark.parametrize("way", ["ProxyJump jump", "ProxyCommand {} -W %h:%p jump"])
def test_a_jump_host_gets_no_password(home, sshd, way):
    command = f"ssh -F {home.folder}/config"
    jump = sshd("jump", server="PubkeyAuthentication=no")
    sshd("site", way.format(command))
    assert "Permission denied (a jump host asks" in home.check(FAILS, command=command)[1]
    assert "Failed" not in jump.output


@pytest.mark.slow
@pytest.mark.netns
def test_a_control_master_keeps_no_tunnel_and_is_bypassed_when_dead(home, sshd, monkeypatch):
    monkeypatch.chdir(home.folder)  # a socket's path must be short
    server = psutil.Process(sshd("site", "ControlPath master").process.pid)
    options = {"command": "ssh -F config", "tunnel": True}
    with commands() as start:
        start(home.folder, "ssh", "-F", "config", "-MN", "site").until(Path("master").exists)
        assert home.check(FAILS, **options) == (2, "no GPU")
        (login,) = server.children()
        home.until(lambda: all(one.status != "LISTEN" for one in login.net_connections()))
        home.dial(ATTACH, RUNS, **options)
        home.until(lambda: home.said)
        login.suspend()
        monkeypatch.setattr(ssh, "SILENCE_S", 5.0)
        home.until(lambda: len(home.said) == 3)
    assert "lost" in home.said[1] and home.said[2] == home.said[0]
