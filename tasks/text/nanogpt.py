"""nanoGPT's small Shakespeare recipe, whose published loss lets anybody check our baseline.

The model is our GPT with GPT-2's initial weights and without biases. The data are the characters
of one text, of which the last tenth is held out.
"""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, StackDataset

from dd_lightning.errors import SettingError
from dd_lightning.settings.yaml_files import read_text

from .gpt import GPT
from .module import GPTModule
from .settings import GPTConfig

INITIAL_STD = 0.02
RESIDUAL_OUTPUTS = ("attention.output", "mlp.2")
VALIDATION_BATCH_SIZE = 64
MAX_TEXT_BYTES = 2**25  # every learner holds the whole text, at eight bytes a character


class NanoGPTModule(GPTModule):
    """`GPTModule` with the recipe's initial weights, and with norms that have no bias."""

    def build_model(self, config: GPTConfig) -> GPT:
        model = GPT(config)
        for name, layer in model.named_modules():
            if isinstance(layer, nn.LayerNorm):
                layer.register_parameter("bias", None)
            elif isinstance(layer, nn.Linear | nn.Embedding):
                # As in GPT-2, the outputs that add up in the residual stream start smaller.
                summed = 2 * config.depth if name.endswith(RESIDUAL_OUTPUTS) else 1
                nn.init.normal_(layer.weight, std=INITIAL_STD / math.sqrt(summed))
        return model


class CharacterData(pl.LightningDataModule):
    """Random windows of a text's characters. Validation covers all of its last tenth.

    Args:
        global_batch_size: the sequences of one step of all learners together.
        vocabulary: the most different characters that the model can take.
    """

    def __init__(
        self,
        path: str,
        global_batch_size: int = 12,
        sequence_length: int = 64,
        vocabulary: int = 65,
        seed: int = 1,
        data_slot: int = 0,
        num_data_slots: int = 1,
    ) -> None:
        super().__init__()
        if not Path(path).is_file():
            raise SettingError(
                f"task.data.path is {path!r}; allowed: a text file. The recipe's is "
                "data/tinyshakespeare/input.txt of the repository karpathy/char-rnn."
            )
        if global_batch_size < 1 or global_batch_size % num_data_slots:
            raise SettingError(
                f"task.data.global_batch_size is {global_batch_size}; allowed: a multiple of the "
                f"{num_data_slots} learners."
            )
        text = read_text(path, MAX_TEXT_BYTES, "text").replace("\r\n", "\n")
        numbers = {character: number for number, character in enumerate(sorted(set(text)))}
        if len(numbers) > vocabulary or len(text) <= 10 * sequence_length:
            raise SettingError(
                f"{path} has {len(text):,} characters of {len(numbers)} kinds; allowed: more than "
                f"{10 * sequence_length}, of at most task.data.vocabulary={vocabulary} kinds."
            )
        ids = torch.tensor([numbers[character] for character in text])
        train, validation = ids.tensor_split([len(ids) * 9 // 10])
        self._train = train.unfold(0, sequence_length + 1, 1)[data_slot::num_data_slots]
        self._validation = validation.unfold(0, sequence_length + 1, sequence_length)
        self._batch_size = global_batch_size // num_data_slots
        # with one order for all, the learners' windows would be one character apart
        self._order = torch.Generator().manual_seed(seed * num_data_slots + data_slot)

    def train_dataloader(self) -> DataLoader[Any]:
        return DataLoader(_pairs(self._train), self._batch_size, True, generator=self._order)

    def val_dataloader(self) -> DataLoader[Any]:
        return DataLoader(_pairs(self._validation), VALIDATION_BATCH_SIZE)


def _pairs(windows: Tensor) -> StackDataset[Any]:
    columns: dict[str, Any] = {"input_ids": windows[:, :-1], "labels": windows[:, 1:]}
    return StackDataset(**columns)
