"""Notices that tensors which seemed constant have changed, without reading them or waiting.

A write through a tensor raises its version counter, and a replaced one has other memory; only then
is its digest computed again. A write through `.data` leaves no such trace, so a few elements of
every tensor are compared too, in one operation for all. On an accelerator the answers are taken up
at a later look.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

from dd_lightning.learner.shards import is_sharded
from dd_lightning.learner.state.entries import is_plain
from dd_lightning.learner.state.sample import sample_of
from dd_lightning.learner.transfers import Late
from dd_lightning.transport.extra import BITS, digest_of

Mark = tuple[int, int, torch.Size]  # a tensor's address, version counter and shape


def _mark(tensor: Tensor) -> Mark:
    """Return a value that changes whenever torch knows of a write to the tensor."""
    address = tensor.data_ptr() if is_plain(tensor) else id(tensor)
    return address, 0 if tensor.is_inference() else tensor._version, tensor.shape


def _bits(tensor: Tensor) -> Tensor:
    """View the tensor's sample as integers, so that NaN compares equal to NaN."""
    sample = sample_of(tensor)
    return sample.view(BITS[sample.element_size()])


@dataclass(slots=True)
class _Samples:
    """Samples of tensors that share a device and an element size, compared in one operation."""

    views: dict[str, Tensor]
    before: dict[str, Tensor]
    joined: Tensor  # `before` in one piece
    asked: Late | None = None  # whether any differs

    @classmethod
    def of(cls, views: dict[str, Tensor]) -> _Samples:
        joined = torch.cat(list(views.values()))
        lengths = [len(view) for view in views.values()]
        return cls(views, dict(zip(views, joined.split(lengths), strict=True)), joined)

    def drop(self, names: Iterable[str]) -> None:
        gone = [name for name in names if name in self.views]
        for name in gone:
            del self.views[name], self.before[name]
        if gone and self.before:
            self.joined = torch.cat(list(self.before.values()))

    def questions(self) -> dict[str, Late]:
        """Start a comparison for each tensor, but only once some sample is known to differ."""
        if not self.views:
            return {}
        asked = self.asked or Late((torch.cat(list(self.views.values())) != self.joined).any())
        self.asked = None if asked.has_come else asked
        if self.asked is not None or not asked.value:
            return {}
        return {name: Late((view != self.before[name]).any()) for name, view in self.views.items()}


class Watch:
    """Watches tensors until they change.

    Args:
        find: returns the tensor that now has a given name.
        digests: the present digests of the tensors to watch, by name.
    """

    def __init__(self, find: Callable[[str], Tensor | None], digests: Mapping[str, Tensor]) -> None:
        self._find = find
        self._digests = dict(digests)
        self._marks: dict[str, Mark] = {}
        self._asked: list[tuple[str, Late]] = []
        alike: defaultdict[tuple[torch.device, torch.dtype], dict[str, Tensor]] = defaultdict(dict)
        for name in digests:
            tensor = find(name)
            assert tensor is not None  # it has a digest
            if not is_sharded(tensor):  # FSDP moves and writes shards all the time
                self._marks[name] = _mark(tensor)
            if is_plain(tensor):
                view = _bits(tensor)
                alike[view.device, view.dtype][name] = view
        self._samples = [_Samples.of(views) for views in alike.values()]

    @property
    def digests(self) -> Mapping[str, Tensor]:
        """The digests of the tensors that are still watched."""
        return self._digests

    def look(self) -> set[str]:
        """Return the names of the tensors that were newly found to have changed."""
        changed = set()
        for name, before in self._marks.items():
            tensor = self._find(name)
            if tensor is None or tensor.shape != before[2]:
                changed.add(name)
                continue
            mark = _mark(tensor)
            if mark != before:
                self._marks[name] = mark
                self._ask_whole(name, tensor)
        for samples in self._samples:
            self._asked += samples.questions().items()
        asked = self._asked
        self._asked = []
        for name, question in asked:
            if not question.has_come:
                self._asked.append((name, question))
            elif question.value and name in self._digests:
                changed.add(name)
        self.forget(changed)
        return changed

    def forget(self, names: Iterable[str]) -> None:
        """Stop watching the tensors of these names."""
        watched = [name for name in names if name in self._digests]
        for name in watched:
            del self._digests[name]
            self._marks.pop(name, None)
        for samples in self._samples:
            samples.drop(watched)

    def _ask_whole(self, name: str, tensor: Tensor) -> None:
        """Start comparing a written tensor's digest, since a write may have left it unchanged."""
        digest = digest_of(tensor)
        self._asked.append((name, Late(digest != self._digests[name].to(digest.device))))
        for samples in self._samples:
            old = samples.views.get(name)
            if old is None:
                continue
            new = _bits(tensor) if is_plain(tensor) else None
            if new is not None and _kind(new) == _kind(old):
                samples.views[name] = new
            else:
                samples.drop([name])


def _kind(view: Tensor) -> tuple[object, ...]:
    return view.device, view.dtype, view.shape, view.stride()
