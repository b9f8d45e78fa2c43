"""Pictures with a name each: OpenMoji's drawings."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from importlib.metadata import version

from dd_lightning.tasks.data.origin import Origin
from dd_lightning.tasks.vision import openmoji
from dd_lightning.tasks.vision.extra import require
from dd_lightning.tasks.vision.pictures import Picture, picture

FACING_RIGHT = "\u27a1"  # after a joiner: the same drawing, mirrored


@dataclass(frozen=True, slots=True)
class NamedPicture:
    """A picture and what it shows."""

    picture: Picture
    name: str


def openmoji_origin() -> Origin:
    """Licence of the drawings, which a copy of the shards must keep and name."""
    require("emoji", openmoji.SETTING, "data")
    return Origin(
        source="openmoji",
        licence="CC-BY-SA-4.0 (drawings), BSD-3-Clause (names: the package emoji, from CLDR)",
        attribution=openmoji.openmoji_origin().attribution,
        versions={"font sha256": openmoji.FONT_SHA256, "emoji": version("emoji")},
    )


def openmoji_named(size: int) -> Iterator[NamedPicture]:
    """Every emoji that the font draws, in the order of its characters.

    Raises:
        ValueError: a package is missing, or the font is another one.
    """
    font = openmoji.load_font()
    for emoji, name in sorted(english_names().items()):
        image = openmoji.draw(emoji, font)
        if image.convert("L").getextrema() == (255, 255):
            continue  # the font has no drawing of it
        yield NamedPicture(picture(image, 0, size, base(emoji)), name)


def english_names() -> dict[str, str]:
    """Emoji to the English name of the Unicode CLDR, as "waving hand light skin tone"."""
    require("emoji", openmoji.SETTING, "data")
    import emoji

    whole = emoji.STATUS["fully_qualified"]
    return {
        one: entry["en"].strip(":").replace("_", " ")
        for one, entry in emoji.EMOJI_DATA.items()
        if entry["status"] == whole
    }


def base(emoji: str) -> bytes:
    """The same for all skin tones, genders and directions of one thing."""
    return openmoji.kin(emoji.replace("\u200d" + FACING_RIGHT, ""))
