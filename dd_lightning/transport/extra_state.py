"""Carries what a module's `get_extra_state` returns in a record, without pickling it.

Plain values and dense tensors, in lists, tuples and dictionaries, travel as MessagePack.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Any

import msgspec
import torch
from msgspec.structs import replace

from dd_lightning.protocol.messages import Extra
from dd_lightning.protocol.model.fates import SMALL_CONSTANT_BYTES, Fate, Why
from dd_lightning.transport.extra import record_of, tensor_of, with_values

_PLAIN = (type(None), bool, int, float, str, bytes)


def record_of_state(name: str, state: Any) -> Extra:
    """Return the record of an extra state. It has no values if these are large, or of a class."""
    record = Extra(name, Fate.OWN, Why.NO_TENSOR)
    try:
        data = msgspec.msgpack.encode(_packed(state))
    except (TypeError, OverflowError, UnicodeError):
        return record
    if len(data) > SMALL_CONSTANT_BYTES:
        return record
    return replace(record, dtype="uint8", shape=(len(data),), data=data)


def state_of(record: Extra) -> Any:
    """Reverse `record_of_state`, for a record that has values."""
    assert record.data is not None
    return _unpacked(msgspec.msgpack.decode(record.data))


def _packed(value: Any) -> Any:
    """Return a plain value as it is, and any other as [kind, content]. Raises TypeError."""
    kind = type(value)
    if kind in _PLAIN:
        return value
    if kind in (list, tuple):
        return [kind.__name__, [_packed(item) for item in value]]
    if kind in (dict, OrderedDict):
        return ["dict", [_packed(pair) for pair in value.items()]]
    is_dense = kind is torch.Tensor and value.layout == torch.strided and not value.is_meta
    if is_dense and not value.is_quantized and value.nbytes <= SMALL_CONSTANT_BYTES:
        return ["tensor", with_values(record_of("", "", "", value, value.shape), value.cpu())]
    raise TypeError(f"a {kind.__name__} cannot be sent")


def _unpacked(value: Any) -> Any:
    if not isinstance(value, list):
        return value
    kind, content = value
    if kind == "tensor":
        return tensor_of(msgspec.convert(content, Extra))
    return {"list": list, "tuple": tuple, "dict": dict}[kind](map(_unpacked, content))
