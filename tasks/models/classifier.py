"""Image classification with torchvision's models and transforms.

Shapes: B images, K classes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from dd_lightning.algorithm.checks import check_number
from dd_lightning.errors import SettingError
from dd_lightning.settings.reading import did_you_mean

from . import hub
from .base import ONLY_A_BOUND, Batch, PretrainingModule, Sums
from .blocks import parameters_on_meta
from .settings import check_flag, require_packages

MEAN = (0.485, 0.456, 0.406)  # of ImageNet
STD = (0.229, 0.224, 0.225)  # of ImageNet
CENTER_SHARE = 224 / 256  # of the shorter side, that validation sees
AUXILIARY_HEADS = ("googlenet", "inception_v3")  # they return several outputs in training


def top_k_hits(name: str, scores_BK: Tensor, labels_B: Tensor) -> Sums:
    """Count the top-1 hits as `name`, and with more than 5 classes the top-5 as `name_top5`."""
    count, classes = scores_BK.shape
    hits = scores_BK.topk(min(5, classes)).indices == labels_B[:, None]
    sums: Sums = {name: (hits[:, 0].sum(), count)}
    if classes > 5:
        sums[f"{name}_top5"] = hits.sum(), count
    return sums


class ClassifierModule(PretrainingModule):
    """Trains on `{"pixel_values": [B, 3, H, W], "labels": [B]}`. An image counts as one token.

    Validation logs `val_loss`, `accuracy` and, of more than five classes, `accuracy_top5`.

    Args:
        model: a name of `torchvision.models.list_models(torchvision.models)`.
        pretrained: True for torchvision's default weights, or the file of a state dict. A head for
            another number of classes starts anew.
        classes, train: the DataModule's arguments of these names. They give the number of classes.
        image_size: the side length of the input images, in pixels.
        min_crop: share of an image's area that a random training crop has at least.
        flip: mirror half of the training images.
        label_smoothing: the label smoothing of the training loss.
        columns: the `image_column` and `label_column` of `train`.
        training: arguments of `PretrainingModule`.
    """

    export_format = "state_dict"
    plan_caveat = ONLY_A_BOUND

    def __init__(
        self,
        model: str = "resnet18",
        pretrained: bool | str = False,
        classes: int | str | Sequence[str] | None = None,
        train: Any = None,
        image_size: int = 224,
        min_crop: float = 0.08,
        flip: bool = True,
        label_smoothing: float = 0.0,
        columns: Sequence[str | None] = (None, None),
        **training: Any,
    ) -> None:
        require_packages("ClassifierModule")
        super().__init__(**training)
        self.save_hyperparameters()
        from torchvision import models

        known_models = sorted(set(models.list_models(models)) - set(AUXILIARY_HEADS))
        if model not in known_models:
            raise SettingError(
                f"model is {model!r}; allowed: a classifier of torchvision, but not "
                f"{' or '.join(AUXILIARY_HEADS)}.{did_you_mean(model, known_models, most=3)}"
            )
        if not isinstance(pretrained, bool) and not Path(hub.located(pretrained)).is_file():
            raise SettingError(f"pretrained is {pretrained!r}; allowed: true, false, a file.")
        self._name = model
        self._pretrained = pretrained
        self._data = train, classes, "train", columns[0], columns[1]
        self._classes = classes if isinstance(classes, int) else None
        self._size = int(check_number("image_size", image_size, 1))
        self._min_crop = 1.0 if min_crop == 1 else check_number("min_crop", min_crop, 0, below=1)
        self._flip = check_flag("flip", flip)
        self._smoothing = check_number("label_smoothing", label_smoothing, 0, below=1)

    def image_transform(self, train: bool) -> Callable[[Any], Tensor]:
        """Return torchvision's ImageNet preprocessing, from a PIL image to `pixel_values`."""
        from torchvision import transforms

        if train:
            steps = [transforms.RandomResizedCrop(self._size, scale=(self._min_crop, 1.0))]
            steps += [transforms.RandomHorizontalFlip()] if self._flip else []
        else:
            steps = [transforms.Resize(round(self._size / CENTER_SHARE))]
            steps += [transforms.CenterCrop(self._size)]
        return transforms.Compose([*steps, transforms.ToTensor(), transforms.Normalize(MEAN, STD)])

    def setup(self, stage: str) -> None:
        """Take the number of classes from the datamodule, which Lightning has set up before."""
        if names := getattr(self.trainer.datamodule, "classes", None):  # type: ignore[attr-defined]
            self._set_classes(len(names), "the data has")

    def weights_meaning(self) -> dict[str, Any]:
        """Return the classes, which all learners must number alike."""
        return {"classes": getattr(self.trainer.datamodule, "classes", None)}  # type: ignore[attr-defined]

    def configure_for(self, weights: Mapping[str, Tensor]) -> None:
        """Build the network without the data, taking the number of classes from these weights."""
        if not hasattr(self, "model"):
            with parameters_on_meta():
                head = self._head(self._network(2))
            if (head_weight := weights.get(f"model.{head[-1]}")) is not None:
                self._set_classes(len(head_weight), "the weights have")
        self.configure_model()

    def _count_classes(self) -> int:
        from dd_lightning.tasks.streaming.sources import class_names

        return self._set_classes(len(class_names(*self._data)), "the data has")

    def _set_classes(self, count: int, whose: str) -> int:
        if self._classes not in (None, count):
            raise SettingError(f"{whose} {count} classes, but the model has {self._classes}.")
        self._classes = self.hparams["classes"] = count  # a checkpoint loads without the data
        return count

    def _network(self, classes: int) -> nn.Module:
        from torchvision.models import get_model

        size = {"image_size": self._size} if self._name.startswith("vit_") else {}
        return get_model(self._name, num_classes=classes, **size)

    @staticmethod
    def _head(network: nn.Module) -> list[str]:
        """Return the names of the last layer's parameters."""
        names = [name for name, _ in network.named_parameters()]
        return [name for name in names if name.startswith(names[-1].rpartition(".")[0] + ".")]

    def build(self, weights: bool) -> nn.Module:
        network = self._network(self._classes or self._count_classes())
        if weights and self._pretrained:
            state = self._read_pretrained()
            initial = network.state_dict()
            # A head for another number of classes keeps its random initial weights.
            for name in self._head(network):
                if name in state and state[name].shape != initial[name].shape:
                    state[name] = initial[name]
            try:
                network.load_state_dict(state)
            except RuntimeError as error:
                raise SettingError(
                    f"pretrained is {self._pretrained!r}, whose weights do not fit {self._name}: "
                    f"{' '.join(str(error).split())[:300]}"
                ) from error
        return network

    def _read_pretrained(self) -> dict[str, Tensor]:
        if self._pretrained is True:
            from torchvision.models import get_model

            with hub.loading("pretrained", True, "the file of a state dict, without a network"):
                return get_model(self._name, weights="DEFAULT").state_dict()
        file = hub.located(self._pretrained)
        if file.endswith(".safetensors"):
            from safetensors.torch import load_file

            return load_file(file)
        return torch.load(file, map_location="cpu", weights_only=True)

    def loss(self, batch: Batch) -> Tensor:
        scores_BK = self.model(batch["pixel_values"]).float()
        return F.cross_entropy(scores_BK, batch["labels"], label_smoothing=self._smoothing)

    def measure(self, batch: Batch) -> Sums:
        scores_BK = self.model(batch["pixel_values"]).float()
        labels_B = batch["labels"]
        total = F.cross_entropy(scores_BK, labels_B, reduction="sum")
        return {"val_loss": (total, len(labels_B)), **top_k_hits("accuracy", scores_BK, labels_B)}

    def count_tokens(self, batch: Batch) -> int:
        return len(batch["labels"])

    def example_forward(self, data: Mapping[str, Any]) -> int:
        return len(self.model(torch.empty(data["batch_size"], 3, self._size, self._size)))

    def export_state_dict(self) -> dict[str, Tensor]:
        """Return the weights under torchvision's own names."""
        return dict(self.model.state_dict())
