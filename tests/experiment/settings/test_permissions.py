"""Who may change a setting."""

import pytest

from dd_lightning.experiment.settings.permissions import SETTINGS, permissions_of
from dd_lightning.experiment.settings.site_settings import Site
from dd_lightning.experiment.settings.syncer_settings import ALIASES
from dd_lightning.settings.fields import Keys, May

pytestmark = pytest.mark.unit


def test_no_pattern_is_hidden_by_an_earlier_one():
    for key, field in SETTINGS.items():
        for pattern, allowed in getattr(field.mark(Keys), "patterns", {}).items():
            assert permissions_of(f"{key}.{pattern.replace('*', 'x')}") == allowed


def test_every_key_of_a_site_and_every_alias_of_the_syncer_may_change():
    assert all(map(permissions_of, {*Site.__struct_fields__, *ALIASES.values()}))


@pytest.mark.parametrize(
    ("key", "resume", "resume_site", "join", "send"),
    [
        ("task.module.optimizer.beta1", True, True, True, True),
        ("task.module.optimizer.kind", False, False, True, False),
        ("task.module.optimizer._target_", False, False, True, False),
        ("task.data.train.path", False, False, True, False),
        ("algorithm.outer.lr", True, False, False, True),
        ("algorithm.fragments", False, False, False, True),
        ("launcher.syncer.time", True, False, False, False),
        ("launcher.learner.nodes", False, False, False, False),
        ("seed", False, False, False, False),
        ("slurm.nodes", False, True, True, False),
        ("ssh", False, True, False, False),
    ],
)
def test_who_may_change_a_setting(key, resume, resume_site, join, send):
    ways = (May.RESUME, May.RESUME_SITE, May.JOIN, May.SEND)
    assert [way in permissions_of(key) for way in ways] == [resume, resume_site, join, send]
