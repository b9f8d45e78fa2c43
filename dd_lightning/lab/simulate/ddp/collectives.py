"""A backend of `torch.distributed` for ranks that are threads.

With it, torchmetrics, `sync_dist`, contrastive losses and streams that split themselves by rank do
what they do under DDP. The methods and their arguments are those of torch's `ProcessGroup`.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import _create_work_from_future

from dd_lightning.errors import SettingError
from dd_lightning.lab.simulate.ddp.ranks import Ranks

BACKEND = "simulated"
REDUCTIONS: dict[str, Any] = {
    "SUM": torch.add,
    "AVG": torch.add,
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}


class ThreadGroup(dist.ProcessGroup):
    """The process group of all ranks. It answers for the rank whose turn it is."""

    ranks = Ranks(1)  # torch asks for the rank before `process_group` has set them
    known_as = BACKEND  # by which functional collectives look the group up

    def rank(self) -> int:
        return self.ranks.current

    def getBackendName(self) -> str:
        return BACKEND

    @property
    def group_name(self) -> Any:
        return self.known_as

    def barrier(self, *_: Any, **__: Any) -> Any:
        self.ranks.meet("a barrier", None, list)
        return _fill([], [])

    def broadcast(self, *arguments: Any, **_: Any) -> Any:
        tensors, options = arguments
        return _fill(tensors, self._exchange("a broadcast", tensors)[options.rootRank])

    def allreduce(self, *arguments: Any, **_: Any) -> Any:
        tensors, options = arguments
        return _fill(tensors, self._reduced(tensors, options))

    def allreduce_coalesced(self, *arguments: Any, **_: Any) -> Any:
        return self.allreduce(*arguments)

    def reduce(self, *arguments: Any, **_: Any) -> Any:
        return self.allreduce(*arguments)  # what the other ranks hold afterwards is unspecified

    def allgather(self, *arguments: Any, **_: Any) -> Any:
        outputs, inputs = arguments[:2]
        gathered = [sent[0] for sent in self._exchange("an all-gather", inputs)]
        return _fill(outputs[0], gathered) if outputs else _fill([], [])

    def gather(self, *arguments: Any, **_: Any) -> Any:
        return self.allgather(*arguments)  # only the receiver has outputs

    def all_gather_single(self, *arguments: Any, **_: Any) -> Any:
        output, tensor = arguments[:2]
        return self.allgather([output.chunk(self.size())], [tensor])

    def all_gather_single_coalesced(self, *arguments: Any, **_: Any) -> Any:
        outputs, inputs = arguments[:2]
        by_tensor = zip(*self._exchange("an all-gather", inputs), strict=True)
        return _fill(outputs, [torch.stack(sent) for sent in by_tensor])

    def scatter(self, *arguments: Any, **_: Any) -> Any:
        outputs, inputs, options = arguments
        sent = self._exchange("a scatter", inputs[0] if inputs else [])
        return _fill(outputs, [sent[options.rootRank][self.rank()]])

    def reduce_scatter(self, *arguments: Any, **_: Any) -> Any:
        outputs, inputs, options = arguments
        return _fill(outputs, [self._reduced(inputs[0], options)[self.rank()]])

    def reduce_scatter_single(self, *arguments: Any, **_: Any) -> Any:
        output, tensor, options = arguments
        return self.reduce_scatter([output], [tensor.chunk(self.size())], options)

    def reduce_scatter_single_coalesced(self, *arguments: Any, **_: Any) -> Any:
        outputs, inputs, options = arguments
        sums = self._reduced(inputs, options)
        return _fill(outputs, [tensor.chunk(self.size())[self.rank()] for tensor in sums])

    def all_to_all_single(self, *arguments: Any, **_: Any) -> Any:
        output, tensor, output_sizes, input_sizes = arguments[:4]
        outputs = output.split(output_sizes) if output_sizes else output.tensor_split(self.size())
        inputs = tensor.split(input_sizes) if input_sizes else tensor.tensor_split(self.size())
        return self.alltoall(outputs, inputs)

    def alltoall(self, *arguments: Any, **_: Any) -> Any:
        outputs, inputs = arguments[:2]
        received = [sent[self.rank()] for sent in self._exchange("an all-to-all", inputs)]
        return _fill(outputs, received)

    def send(self, *_: Any, **__: Any) -> Any:
        raise SettingError(
            "the task sends tensors from one rank to another; allowed under "
            "algorithm=data_parallel: collective operations of all ranks, such as all_gather."
        )

    recv = recv_anysource = send
    # Older versions of torch call these names.
    _allgather_base = all_gather_single
    _reduce_scatter_base = reduce_scatter_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced
    alltoall_base = all_to_all_single

    def _exchange(self, operation: str, tensors: Sequence[Tensor]) -> list[list[Tensor]]:
        """Return copies of each rank's tensors."""
        return self.ranks.meet(operation, [tensor.detach().clone() for tensor in tensors], list)

    def _reduced(self, tensors: Sequence[Tensor], options: Any) -> list[Tensor]:
        name = options.reduceOp.op.name
        by_tensor = zip(*self._exchange("an all-reduce", tensors), strict=True)
        results = [functools.reduce(REDUCTIONS[name], values) for values in by_tensor]
        return [result / self.size() for result in results] if name == "AVG" else results


def _fill(outputs: Sequence[Tensor], values: Sequence[Tensor]) -> Any:
    """Copy the values into the outputs, unseen by autograd, and return a finished `Work`."""
    for output, value in zip(outputs, values, strict=True):
        output.data.copy_(value.reshape(output.shape))
    finished = torch.futures.Future[Any]()
    finished.set_result(list(outputs))
    return _create_work_from_future(finished)


def _create(store: Any, rank: int, size: int, timeout: Any) -> ThreadGroup:
    return ThreadGroup(store, rank, size)


def _refuse_group(*_: Any, **__: Any) -> NoReturn:
    raise SettingError(
        "the task makes a process group of its own; allowed under algorithm=data_parallel: "
        "the default group."
    )


@contextmanager
def process_group(ranks: Ranks) -> Iterator[ThreadGroup]:
    """Make the group of these ranks. It is hidden outside of their turns, as from the evaluator."""
    if BACKEND not in dist.Backend.backend_list:
        dist.Backend.register_backend(BACKEND, _create, devices=["cpu", "cuda"])
    excepthook = sys.excepthook  # torch replaces it by one that prints the rank
    dist.init_process_group(BACKEND, store=dist.HashStore(), rank=0, world_size=ranks.count)
    sys.excepthook = excepthook
    group = dist.GroupMember.WORLD
    assert isinstance(group, ThreadGroup)
    group.ranks = ranks
    c10d: Any = dist.distributed_c10d
    group.known_as = c10d._world.pg_names[group]
    dist.GroupMember.WORLD = None
    # Every backend's groups are made here. A real one would wait for processes that do not exist.
    make_group = c10d._new_process_group_helper
    c10d._new_process_group_helper = _refuse_group
    try:
        yield group
    finally:
        c10d._new_process_group_helper = make_group
        dist.GroupMember.WORLD = group
        dist.destroy_process_group()
