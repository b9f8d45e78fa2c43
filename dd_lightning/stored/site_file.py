"""Migrates a site's file, `NAME.site`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dd_lightning.stored.settings import migrate_settings, with_todays_classes

FORMAT = 4
KNOWN_FORMATS = range(1, FORMAT + 1)


def migrate_site_file(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the contents of a file of one of the `KNOWN_FORMATS` in today's format."""
    migrated: dict[str, Any] = with_todays_classes(dict(values))
    # Formats 1 and 2 had no `own`, which may still be absent.
    if values["format"] < 4:
        migrated.pop("length", None)
    if isinstance(migrated["settings"], dict):
        migrated["settings"] = migrate_settings(migrated["settings"])
    return migrated | {"format": FORMAT}
