"""The user's own images: a folder for each class, webdataset tars, or a table of captions.

They are read once, at preparation; training reads the shards that are made of them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import replace

from dd_lightning.records.data_account import Account
from dd_lightning.tasks.data.files import File
from dd_lightning.tasks.data.images import ImageFormats, is_tar
from dd_lightning.tasks.data.origin import Origin
from dd_lightning.tasks.data.own import OwnFiles

from .pictures import Picture, is_validation, picture

Sample = tuple[Picture, str]  # with its caption, which is empty beside a class


def own_origin(source: str, own: OwnFiles, formats: ImageFormats, cache_dir: str) -> Origin:
    """Hash of the images and their classes or captions: a changed file means another data set."""
    if is_tar(own.train[0]):
        tars = str(len(own.train) + len(own.validation))
        versions = {"tars": tars, "sha256": own.digest(cache_dir, with_names=False)}
    elif formats.classes is not None:
        versions = {"sha256": own.digest(cache_dir, with_names=True)}
    else:  # a table's images, and the captions beside images, are not among the listed files
        digest = hashlib.sha256()
        for _, name, one in own.read([*own.train, *own.validation], formats, Account()):
            digest.update(ascii((name, one.captions)).encode() + one.encoded)
        versions = {"sha256": digest.hexdigest()}
    return Origin(source, "the user's own", "", versions)


def own_pictures(
    own: OwnFiles, files: Sequence[File], formats: ImageFormats, size: int, account: Account
) -> Iterator[tuple[str, Picture, str]]:
    """Name, scaled picture and caption of every good sample; once for each of its captions."""
    for _, name, one in own.read(files, replace(formats, decodes=True), account) if files else ():
        account.read["images"] += 1
        scaled = picture(one.image, max(0, one.label), size)
        for caption in one.captions or ("",):
            yield name, scaled, caption


def split_own(
    own: OwnFiles, formats: ImageFormats, size: int, percent: int, account: Account
) -> tuple[list[Sample], list[Sample]]:
    """Training and validation samples, each once, in an order fixed by the pixels; no picture is in
    both. Without files for validation, `percent` of the pictures are held out."""
    sides: list[list[Sample]] = []
    for files in (own.validation, own.train):
        held = {one.digest for side in sides for one, _ in side}
        first: dict[tuple[bytes, str], Sample] = {}
        for name, one, caption in own_pictures(own, files, formats, size, account):
            if one.digest in held:
                account.note("skipped", "also in the validation set", name)
            elif (one.digest, caption) in first:
                account.note("skipped", "duplicate", name)
            else:
                first[one.digest, caption] = (one, caption)
        sides.append([first[key] for key in sorted(first)])
    held_out, kept = sides
    if held_out:
        account.held_out = f"{len(held_out):,} samples of the files that are named for validation"
        return kept, held_out
    held = {one.digest for one, _ in kept if is_validation(one, percent)}
    if len(held) < 2:  # of few pictures, by chance
        held = set(sorted({one.digest for one, _ in kept})[:: 100 // percent])
    held_out = [sample for sample in kept if sample[0].digest in held]
    account.held_out = f"{len(held_out):,} of {len(kept):,} samples"
    return [sample for sample in kept if sample[0].digest not in held], held_out
