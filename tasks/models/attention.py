"""Chooses a transformers model's attention kernel, such as SDPA or FlashAttention.

It also makes the inputs with which each kernel keeps packed documents apart.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from dd_lightning.errors import SettingError

from .hub import allows_hub_kernels

KERNELS = (
    "sdpa",
    "eager",
    "flex_attention",
    *(f"flash_attention_{version}" for version in (2, 3, 4)),
)


def check_kernel(name: object) -> str:
    if name not in KERNELS:
        raise SettingError(f"attention is {name!r}; allowed: null, {', '.join(KERNELS)}.")
    return str(name)


def use_kernel(name: str, network: Any) -> None:
    """Switch the network to this kernel. Raises SettingError where transformers only warns."""
    try:
        if not hasattr(network, "set_attn_implementation"):
            raise ValueError("the model is not one of transformers")
        if name.startswith("flash") and not allows_hub_kernels() and not _is_local(name, network):
            raise ValueError(
                "no installed package has it for this model and machine. Install flash-attn, or "
                "allow code from the hub with USE_HUB_KERNELS=1"
            )
        before = network.config._attn_implementation
        network.set_attn_implementation(name)
        is_unchanged = network.config._attn_implementation == before
        if is_unchanged and before != name:
            raise ValueError("the model cannot change its kernel")
    except (ImportError, ValueError) as error:
        reason = " ".join(str(error).split()).rstrip(".")
        advice = "Set it to null for the model's default."
        raise SettingError(f"attention is {name!r}, but {reason}. {advice}") from error


def _is_local(name: str, network: Any) -> bool:
    """Return whether transformers would take this FlashAttention from an installed package."""
    from transformers import utils

    is_installed = getattr(utils, f"is_flash_attn_{name[-1]}_available", lambda: False)
    suitable = getattr(network, "_compatible_flash_implementations", None) or [name]
    return name in suitable and is_installed()


@contextmanager
def countable_kernel(network: Any) -> Iterator[None]:
    """Replace flex_attention by the model's default kernel, for a step whose FLOPs are counted.

    That step is not compiled, so flex_attention would keep all its scores, and no counter sees it.
    """
    if getattr(getattr(network, "config", None), "_attn_implementation", None) != "flex_attention":
        yield
        return
    network.set_attn_implementation("sdpa" if network._supports_sdpa else "eager")
    try:
        yield
    finally:
        network.set_attn_implementation("flex_attention")


def document_inputs(network: Any, positions_BL: Tensor) -> dict[str, Any]:
    """Return the inputs that keep documents apart, whose positions each begin at 0.

    FlashAttention takes no mask, and transformers reads the positions for it only in a batch of one
    sequence. So it gets the documents' bounds, which costs one wait for the device.
    """
    inputs: dict[str, Any] = {"position_ids": positions_BL}
    if "flash" in network.config._attn_implementation:
        if not network.is_backend_compatible():  # its layers need not pass the bounds on
            raise SettingError(
                f"document_masks is true, but a {network.config.model_type} model may ignore them "
                "under FlashAttention; allowed: attention=sdpa."
            )
        begins_BL = F.pad(positions_BL.diff() != 1, (1, 0), value=True)
        bounds = F.pad(begins_BL.flatten(), (0, 1), value=True).nonzero()[:, 0].to(torch.int32)
        inputs |= dict.fromkeys(("cu_seq_lens_q", "cu_seq_lens_k"), bounds)
        inputs |= dict.fromkeys(("max_length_q", "max_length_k"), positions_BL.shape[1])
    return inputs
