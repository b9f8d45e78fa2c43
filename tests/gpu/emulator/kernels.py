"""Kernels for runtime.cpp: torch's CPU kernels, run on the emulated device's memory.

All else is torch's own CUDA code: both caching allocators, streams, events, copies, autograd's
threads. Gloo takes the place of NCCL, in groups that take CUDA tensors only.
"""

import ctypes
import functools
import threading

import torch
import torch.distributed as dist
from torch._C import DispatchKey
from torch._subclasses import FakeTensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only

aten = torch.ops.aten
RUNTIME = ctypes.CDLL("libcuda.so.1")  # the name under which runtime.cpp is preloaded
CPU = torch.device("cpu")
WRAPPERS = ("DTensor", "AsyncCollectiveTensor")
TRANSFERS = ("c10d::send", "c10d::recv_")
CONNECTED = set()  # names of the process groups that have run a collective on a device
NEED_NO_KERNEL = {
    aten._has_compatible_shallow_copy_type,
    aten._local_scalar_dense,
    aten.detach,
    aten.detach_,
    aten.empty,
    aten.empty_strided,
    aten.is_pinned,
    aten.is_set_to,
    aten.record_stream,
    aten.resize_,
    aten.set_,
}


def on_host(tensor):
    """The same memory as a CPU tensor, after all that its current stream was given."""
    if not tensor.is_cuda:
        return tensor
    RUNTIME.emulated_finish(ctypes.c_void_p(torch.cuda.current_stream(tensor.device).cuda_stream))
    storage = tensor.untyped_storage()
    same = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), CPU, storage.nbytes())
    empty = torch.empty(0, dtype=tensor.dtype, device=CPU)
    return empty.set_(same, tensor.storage_offset(), tensor.shape, tensor.stride())


@functools.cache
def host_group(name):
    """A process group that takes CPU tensors, over the connections of the one of that name."""
    group = dist.distributed_c10d._resolve_process_group(name)
    twin = dist.ProcessGroup(dist.HashStore(), group.rank(), group.size())
    twin._register_backend(CPU, twin.BackendType.GLOO, group._get_backend(torch.device("cuda")))
    return twin.boxed()


def copy(to, source, non_blocking=False):
    """Plain copies are the runtime's, and so late. One that converts is a kernel."""
    is_alike = to.dtype == source.dtype and to.shape == source.shape
    if is_alike and to.is_contiguous() and source.is_contiguous():
        return aten.copy_.default(to, source, non_blocking)
    on_host(to).copy_(on_host(source))
    return to


def refuse_mixed_targets(targets, sources):
    """Up to torch 2.10, CUDA's fused copy would write all of them in the first one's dtype."""
    is_fused = all(one.is_cuda for one in (*targets, *sources))
    if is_fused and len({t.dtype for t in targets}) > len({s.dtype for s in sources}) == 1:
        raise RuntimeError("_foreach_copy_ into several dtypes corrupts them on older torch")


def refuse_early_transfer(op, group):
    """NCCL connects all ranks at a group's first operation, so all must take part in that."""
    if op.name() not in TRANSFERS:
        CONNECTED.add(group.group_name)
    elif group.group_name not in CONNECTED:
        raise RuntimeError("a send or receive before the group's first collective may hang NCCL")


def run_on_host(op, args, kwargs, device):
    """The CPU's kernel; new tensors among its results are moved to `device`."""
    twins = {}  # by id of the CPU tensor: the caller's tensor, the CPU tensor

    def down(value):
        if isinstance(value, torch.Tensor):
            host = on_host(value)
            twins[id(host)] = (value, host)
            return host
        if isinstance(value, torch.ScriptObject) and value._type().name() == "ProcessGroup":
            refuse_early_transfer(op, dist.ProcessGroup.unbox(value))
            return host_group(dist.ProcessGroup.unbox(value).group_name)
        if isinstance(value, torch.device):
            return CPU
        return None if isinstance(value, torch.Generator) else value

    def up(host):
        if id(host) in twins:
            return twins[id(host)][0]
        made = torch.empty_strided(host.shape, host.stride(), dtype=host.dtype, device=device)
        on_host(made).copy_(host)
        return made

    args, kwargs = tree_map(down, (args, kwargs))
    for own, host in twins.values():
        if own.is_cuda and not own.numel() and op._overloadname.endswith("out"):
            host.set_()  # an `out=` that the kernel will resize needs memory of its own
    results = op(*args, **kwargs)
    for own, host in twins.values():
        if own.shape != host.shape:
            on_host(own.resize_(host.shape)).copy_(host)
    if op.namespace == "c10d" and op.name() not in TRANSFERS:
        for work in tree_leaves(results):  # NCCL's would be over before the stream goes on
            if isinstance(work, torch.ScriptObject):
                dist.Work.unbox(work).wait()
    return tree_map_only(torch.Tensor, up, results)


class Kernels(TorchDispatchMode):
    """Takes every operation that would launch a CUDA kernel."""

    supports_higher_order_operators = True

    def __torch_dispatch__(self, op, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if op.name() == "run_dtensor_rng_op":  # (two offsets of the generator, op, its arguments)
            return self.__torch_dispatch__(args[2], types, args[3:], kwargs)
        if any(kind.__name__ in WRAPPERS for kind in types):
            return NotImplemented  # they come again as plain tensors
        if torch._C._get_dispatch_mode(torch._C._TorchDispatchModeKey.FAKE) or FakeTensor in types:
            return op(*args, **kwargs)
        tensors = [one for one in tree_leaves((args, kwargs)) if isinstance(one, torch.Tensor)]
        devices = (kwargs.get("device"), *(tensor.device for tensor in tensors))
        device = next((one for one in devices if one and one.type == "cuda"), None)
        if device is None or op.overloadpacket in NEED_NO_KERNEL or any(t.is_meta for t in tensors):
            return op(*args, **kwargs)
        if op is aten.copy_.default:
            return copy(*args, **kwargs)
        if op is aten._foreach_copy_.default:
            refuse_mixed_targets(*args[:2])
            for to, source in zip(*args[:2], strict=True):
                copy(to, source, *args[2:])
            return None
        if op is aten.cat.out and kwargs["out"].shape == (sum(map(torch.numel, args[0])),):
            parts = kwargs["out"].split([source.numel() for source in args[0]])
            for to, source in zip(parts, args[0], strict=True):
                copy(to, source)
            return kwargs["out"]
        if op is aten.histc.default and not args[0].is_floating_point():  # only CUDA's takes it
            counts = op(on_host(args[0]).double(), *args[1:], **kwargs)
            return counts.to(args[0].dtype).to(device)
        if (key := composite_key(op)) is not None:
            return self._decomposed(op, key, args, kwargs)
        if op.is_view:
            return op(*args, **kwargs)
        # as CUDA, take a scalar or indices from the CPU, and nothing else
        if (
            "index" not in op.name()
            and len({t.device for t in tensors if t.dim() or t.is_cuda}) > 1
        ):
            raise RuntimeError(f"Expected all tensors to be on the same device ({op})")
        return run_on_host(op, args, kwargs, device)

    def _decomposed(self, op, key, args, kwargs):
        """Torch's own implementation, whose parts come here again."""
        torch._C._push_on_torch_dispatch_stack(self)
        try:
            return op._op_dk(key, *args, **kwargs)
        finally:
            torch._C._pop_torch_dispatch_stack(None)


@functools.cache
def composite_key(op):
    """Under which key an operation is made of others; None where CUDA has a kernel for it."""
    # the parts of these would be the device's own, or take a Python number for a tensor
    if "convolution" in op.name() or torch.Tag.pointwise in op.tags:
        return None
    has = functools.partial(torch._C._dispatch_has_kernel_for_dispatch_key, op.name())
    keys = (DispatchKey.CompositeExplicitAutograd, DispatchKey.CompositeImplicitAutograd)
    return None if has(DispatchKey.CUDA) else next(filter(has, keys), None)


def enter_in_all_threads():
    """A dispatch mode belongs to one thread: this one, and each that starts from now on."""
    bootstrap = threading.Thread._bootstrap_inner

    def with_kernels(thread):
        torch._C._push_on_torch_dispatch_stack(Kernels())
        bootstrap(thread)

    torch._C._push_on_torch_dispatch_stack(Kernels())
    threading.Thread._bootstrap_inner = with_kernels


def replace_nccl():
    init, reduce, wrap = dist.init_process_group, dist.all_reduce, DistributedDataParallel.__init__

    def init_process_group(backend=None, *args, device_id=None, **options):
        return init("cuda:gloo" if backend == "nccl" else backend, *args, **options)

    def all_reduce(tensor, op=dist.ReduceOp.SUM, group=None, async_op=False):
        if op != dist.ReduceOp.AVG or tensor.is_floating_point():
            return reduce(tensor, op, group, async_op)
        reduce(tensor, group=group)  # NCCL averages integers, gloo does not
        tensor //= dist.get_world_size(group)

    @functools.wraps(wrap)
    def wrap_and_wait(self, *args, **options):
        wrap(self, *args, **options)  # Lightning does it on a stream for which nobody waits
        RUNTIME.cudaDeviceSynchronize()

    dist.init_process_group, dist.all_reduce = init_process_group, all_reduce
    DistributedDataParallel.__init__ = wrap_and_wait


def install():
    """Once, before CUDA is used. It does not initialize CUDA, so the process may still fork."""
    replace_nccl()
    show = torch.Tensor.__repr__
    torch.Tensor.__repr__ = lambda t, **options: show(t.cpu() if t.is_cuda else t, **options)
    torch.cuda._raw_device_count_nvml = lambda: 4  # how Lightning counts without starting CUDA
    torch.backends.cudnn.enabled = False
    for name in ("flash", "mem_efficient", "cudnn"):
        getattr(torch.backends.cuda, f"enable_{name}_sdp")(False)
    torch.cuda._lazy_call(enter_in_all_threads)
