"""Keeps `head_names` importable from the module that held it in version 0.2."""

from dd_lightning.algorithm.structure import head_names as head_names
