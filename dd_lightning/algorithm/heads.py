"""The place of `head_names` in version 0.2."""

from dd_lightning.algorithm.structure import head_names as head_names
