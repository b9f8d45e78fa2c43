"""An empty folder gets a launched run from its mirror, or a refusal that names what is missing."""

from __future__ import annotations

import pytest

from dd_lightning.errors import SettingError
from dd_lightning.lab.launch.takeover import provide_key, take_over
from dd_lightning.syncer.mirror_seal import RECOVERY_KEY
from tests.unit.test_syncer_mirror import Site

pytestmark = pytest.mark.unit
FILES = {"config.yaml": "a: 1", "syncer.yaml": "b: 2", "keys/allowed.yaml": "allowed: {}"}


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    assert str(site.run / RECOVERY_KEY) in provide_key(site.run, site.url, None)[0]
    for name, text in FILES.items():
        (site.run / name).write_text(text)
    site.write(1)
    return site


def test_the_key_may_have_passed_through_an_editor_and_stays_the_runs(site, tmp_path):
    key, kept = (site.run / RECOVERY_KEY).read_text(), tmp_path / "kept.txt"
    kept.write_text(f"\ufeff {key}\r\n")
    take_over(site.empty, site.url, str(kept), print)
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
            take_over(tmp_path / "new", url, given, print)
    assert not (tmp_path / "new").exists()
