"""Next-token prediction with any causal language model of transformers, dense or with experts.

Shapes: B sequences, L tokens.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from dd_lightning.algorithm.checks import check_number
from dd_lightning.errors import SettingError

from . import hub
from .attention import document_inputs
from .base import Batch, PretrainingModule, Sums
from .chat import ConversationEncoder, chat_template_of
from .head_loss import IGNORED, HeadLoss, Prediction
from .lora import checked_lora, merged, with_adapters
from .settings import check_flag, require_packages


def document_positions(ids_BL: Tensor, end: int) -> Tensor:
    """Return positions that begin at 0 after each `end`. transformers masks attention by them."""
    places = torch.arange(ids_BL.shape[1], device=ids_BL.device)
    begins = F.pad(ids_BL[:, :-1] == end, (1, 0))
    return places - (places * begins).cummax(1).values


def with_perplexity(means: dict[str, float]) -> dict[str, float]:
    """Return the metrics, with `perplexity` added if they have a `val_loss`."""
    if "val_loss" not in means:
        return means
    return means | {"perplexity": math.exp(min(means["val_loss"], 80.0))}  # finite in float32


def check_length(config: Any, length: int, setting: str) -> None:
    """Raise ValueError if a model has fewer positions than a sequence has tokens."""
    max_positions = getattr(config.get_text_config(), "max_position_embeddings", None)
    if max_positions is not None and 0 < max_positions < length:
        raise SettingError(
            f"a sequence has {length} tokens, but the model has {max_positions} positions; lower "
            f"{setting}, or raise them with +task.module.config.max_position_embeddings."
        )


class CausalLMModule(PretrainingModule):
    """Trains on batches `{"input_ids": [B, L]}`; optional `labels` are -100 where no loss is
    taken, as `encode_conversation` makes them.

    Validation logs `val_loss` (nats a token, without auxiliary losses) and `perplexity`.

    Args:
        model: a hub name, a folder, or one of `hub.LANGUAGE_PRESETS`.
        pretrained: start from its weights, not from random ones.
        tokenizer: a hub name, a folder or "bytes"; None takes the model's.
        config: fields of its transformers configuration that are to differ.
        lora: fields of peft's `LoraConfig`; only the adapters are then trained and sent.
        z_loss: weight of the squared log of the softmax's normalizer in the training loss.
        document_masks: a token attends only to its own document or conversation.
        chat_template: a Jinja file; None takes the tokenizer's, or else a plain one.
        training: arguments of `PretrainingModule`.
    """

    export_format = "hf"

    def __init__(
        self,
        model: str = "tiny",
        pretrained: bool = False,
        tokenizer: str | None = None,
        config: Mapping[str, Any] | None = None,
        lora: Mapping[str, Any] | None = None,
        z_loss: float = 0.0,
        document_masks: bool = False,
        chat_template: str | None = None,
        **training: Any,
    ) -> None:
        require_packages("CausalLMModule")
        super().__init__(**training)
        self.save_hyperparameters()
        self._name = model
        self._pretrained = check_flag("pretrained", pretrained)
        if pretrained and model in hub.LANGUAGE_PRESETS:
            raise SettingError(
                f"pretrained is true, but the preset {model} has no weights; allowed: a hub name "
                "or a folder as model, or pretrained=false."
            )
        self._z_loss = check_number("z_loss", z_loss, 0)
        self._lora = None if lora is None else checked_lora(lora, pretrained)
        self.config, self.tokenizer = hub.language_model(
            "model", model, pretrained, tokenizer, config or {}
        )
        self.vocab_size: int = self.config.get_text_config().vocab_size
        self._balance = balancing_weight(self.config.get_text_config())
        self._masks = check_flag("document_masks", document_masks)
        self._head_loss = HeadLoss()
        template = chat_template_of(self.tokenizer, chat_template)
        if chat_template or not self.tokenizer.chat_template:
            self.tokenizer.chat_template = template  # for the export
        self.encode_conversation = ConversationEncoder(self.tokenizer, template)

    def build(self, weights: bool) -> nn.Module:
        from transformers import AutoModelForCausalLM

        config = copy.deepcopy(self.config)
        if weights and self._pretrained:
            network = hub.load_weights(AutoModelForCausalLM, "model", self._name, config)
        else:
            network = AutoModelForCausalLM.from_config(config, dtype=torch.get_default_dtype())
        self.encode_conversation.stop_after_answers(network.generation_config)
        if weights and self._masks and not _separates_documents(network):
            raise SettingError(
                f"document_masks is true, but a {config.model_type} model cannot keep documents "
                "apart; allowed: false, or a model such as Llama or Qwen3."
            )
        return network if self._lora is None else with_adapters(network, self._lora)

    def check_sequence_length(self, length: int) -> None:
        """Raise SettingError if the model has too few positions for such sequences."""
        check_length(self.config, length, "task.data.sequence_length")

    def _predict(self, batch: Batch, **options: Any) -> Prediction:
        ids_BL = batch["input_ids"]
        self.check_sequence_length(ids_BL.shape[1])
        if self._masks and "position_ids" in batch:
            options |= document_inputs(self.model, batch["position_ids"])
        elif self._masks:
            positions_BL = document_positions(ids_BL, self.tokenizer.eos_token_id)
            options |= document_inputs(self.model, positions_BL)
        labels_BL = batch.get("labels", ids_BL)
        sparse = "position_ids" in batch
        return self._head_loss(self.model, labels_BL, sparse=sparse, input_ids=ids_BL, **options)

    def loss(self, batch: Batch) -> Tensor:
        options = {"output_router_logits": True} if self._balance else {}
        total, count, balance = self._predict(batch, z_loss=self._z_loss, **options)
        loss = total / count.clamp(min=1)
        if self._balance and balance is not None:  # Llama 4 has only the weight
            loss = loss + self._balance * balance
        return loss

    def measure(self, batch: Batch) -> Sums:
        prediction = self._predict(batch)
        return {"val_loss": (prediction.total, prediction.tokens)}

    def has_fixed_cost(self, batch: Batch) -> bool:
        return "position_ids" not in batch  # which packed conversations have

    def summarize(self, means: dict[str, float]) -> dict[str, float]:
        return with_perplexity(means)

    def count_tokens(self, batch: Batch) -> int | Tensor:
        if "labels" in batch:
            return (batch["labels"] != IGNORED).sum()
        return batch["input_ids"].numel()

    def example_forward(self, data: Mapping[str, Any]) -> int:
        ids_BL = torch.zeros(data["batch_size"], data["sequence_length"], dtype=torch.long)
        # With dropout, the CPU's attention would keep its scores, unlike a GPU's.
        self.model.eval()(input_ids=ids_BL, use_cache=False)
        return ids_BL.numel()

    def export_hf(self, folder: Path) -> None:
        """Write what `AutoModelForCausalLM` and `AutoTokenizer` load.

        LoRA adapters are merged into the weights, also in this module; `adapter/` has them alone.
        """
        self.model = merged(self.model, folder / "adapter")
        self.model.save_pretrained(folder)
        self.tokenizer.save_pretrained(folder)


@torch.no_grad()
def _separates_documents(network: Any) -> bool:
    """Return whether restarting `position_ids` hides a packed document from the next document.

    Recurrent layers and some older models accept the positions, but still see across documents.
    """
    # Both rows pack two documents of two tokens, and differ only in the first document.
    ids = torch.tensor([[5, 6, 9, 10], [7, 8, 9, 10]], device=network.device)
    positions = ids.new_tensor([[0, 1, 0, 1]] * 2)
    logits = network.eval()(input_ids=ids, position_ids=positions, use_cache=False).logits
    network.train()
    change = (logits[0] - logits[1]).abs()
    return bool(change[2:].max() <= 1e-4 * change[:2].max())


def balancing_weight(config: Any) -> float:
    """Return the weight of the experts' balancing loss. It is 0 for a dense model, even if the
    configuration has a coefficient."""
    counts = (getattr(config, name, None) for name in ("num_local_experts", "num_experts"))
    is_dense = any(count in (0, 1) for count in counts)
    return 0.0 if is_dense else getattr(config, "router_aux_loss_coef", 0.0)
