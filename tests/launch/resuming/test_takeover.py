"""An empty folder gets a launched run from its mirror, or a refusal that names what is missing."""

from __future__ import annotations

import pytest

from dd_lightning.errors import SettingError
from dd_lightning.launch.resuming.takeover import follow_mirror, provide_key
from dd_lightning.syncer.mirror import Mirror
from dd_lightning.syncer.mirror_seal import RECOVERY_KEY
from tests.syncer.test_mirror import FIRST, Site, after

pytestmark = pytest.mark.unit
FILES = {"config.yaml": "a: 1", "syncer.yaml": "b: 2", "keys/allowed.yaml": "allowed: {}"}


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    assert str(site.run / RECOVERY_KEY) in provide_key(site.run, site.url, None)[0]
    for name, text in FILES.items():
        (site.run / name).write_text(text)
    FIRST.write(site.run / "syncer")
    site.write(1)
    return site


def test_the_key_may_have_passed_through_an_editor_and_stays_the_runs(site, tmp_path):
    key, kept = (site.run / RECOVERY_KEY).read_text(), tmp_path / "kept.txt"
    kept.write_text(f"\ufeff {key}\r\n")
    follow_mirror(site.empty, site.url, str(kept), print)
    assert {name: (site.empty / name).read_text() for name in FILES} == FILES
    assert (site.empty / "syncer/step-1-1.ckpt").exists()
    assert provide_key(site.empty, site.url, None) == []
    assert (site.empty / RECOVERY_KEY).read_text() == key
    assert not (site.empty / "config.yaml").stat().st_mode & 0o077


def test_a_refusal_names_its_cause_and_writes_nothing(site, tmp_path):
    plain = Site(tmp_path / "plain")
    plain.write(1)
    provide_key(tmp_path / "other", "", None)
    key = str(site.run / RECOVERY_KEY)
    for url, given, said in [
        (site.url, None, "add launcher.recovery_key=FILE"),
        (site.url, str(tmp_path / "absent"), "cannot be read"),
        (site.url, str(site.run / "config.yaml"), "is no key"),
        (site.url, str(tmp_path / "other" / RECOVERY_KEY), "does not open run r"),
        (f"{site.url}-mistyped", key, "holds no checkpoint"),
        (plain.url, key, "without a launcher's settings"),
    ]:
        with pytest.raises(SettingError, match=said):
            follow_mirror(tmp_path / "new", url, given, print)
    assert not (tmp_path / "new").exists()


def test_a_superseded_folder_needs_the_key_and_gets_the_current_keys(site, tmp_path):
    key = str(site.run / RECOVERY_KEY)
    follow_mirror(site.run, site.url, None, pytest.fail)
    follow_mirror(site.empty, site.url, key, print)
    (site.empty / "keys/allowed.yaml").write_text("revoked")
    Mirror(site.url).copy(site.empty, after(FIRST, 2000, FIRST), keep=2)
    for url in (site.url, str(tmp_path / "away")):
        with pytest.raises(SettingError, match="has gone on elsewhere"):
            follow_mirror(site.run, url, None, print)
    follow_mirror(site.run, site.url, key, print)
    assert (site.run / "keys/allowed.yaml").read_text() == "revoked"
    assert (site.run / "syncer.1.old/step-1-1.ckpt").exists()
    follow_mirror(site.run, site.url, None, pytest.fail)


def test_a_backup_gets_the_current_keys(site):
    follow_mirror(site.empty, site.url, str(site.run / RECOVERY_KEY), print)
    (site.run / "keys/allowed.yaml").write_text("revoked")
    site.write(2, tokens_merged=5)
    follow_mirror(site.empty, site.url, None, print)
    assert (site.empty / "keys/allowed.yaml").read_text() == "revoked"


def test_another_runs_key_is_refused_even_if_the_folders_own_was_moved_away(site, tmp_path):
    provide_key(tmp_path / "other", "", None)
    for said in ("another run's key", "does not open run r"):
        with pytest.raises(SettingError, match=said):
            follow_mirror(site.run, site.url, str(tmp_path / "other" / RECOVERY_KEY), print)
        (site.run / RECOVERY_KEY).unlink(missing_ok=True)
