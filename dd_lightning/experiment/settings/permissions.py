"""Finds a setting's field by its dotted key, and says who may change the setting.

A setting for which no field says so stays as the run began, and is the same at all sites.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from dd_lightning.experiment.settings.baseline import DataParallel
from dd_lightning.experiment.settings.experiment import Experiment
from dd_lightning.experiment.settings.site_settings import Site
from dd_lightning.settings.fields import Field, Keys, May, Spelled, fields_of


def _walk(struct: type[Struct], prefix: str = "") -> Iterator[tuple[str, Field]]:
    for name, field in fields_of(struct).items():
        spelled = field.mark(Spelled)
        key = spelled.key if spelled else prefix + name
        yield key, field
        if field.section:
            yield from _walk(field.section, f"{key}.")


SETTINGS = dict([*_walk(Experiment), *_walk(DataParallel, "algorithm.")])  # of a launch
_WITH_SITE = dict(_walk(Site)) | SETTINGS  # an entry of `launcher.sites` has further keys


def permissions_of(key: str) -> May:
    """Return what may be done with a setting. The innermost field that says so decides."""
    names = key.split(".")
    for depth in range(len(names), 0, -1):
        field = _WITH_SITE.get(".".join(names[:depth]))
        if field and (found := field.permissions(names[depth:])) is not None:
            return found
    return May.NOTHING


def keys_with(permission: May) -> tuple[str, ...]:
    """Return the settings with this permission that have a field, or a pattern without a `*`."""
    keys = list(_WITH_SITE)
    for key, field in _WITH_SITE.items():
        if inner := field.mark(Keys):
            keys += [f"{key}.{pattern}" for pattern in inner.patterns if "*" not in pattern]
    return tuple(key for key in keys if permission in permissions_of(key))
