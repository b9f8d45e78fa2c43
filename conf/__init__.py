"""Hydra's configuration: what each choice changes. The defaults are in `experiment/settings/`.

Whoever composes it reads users' files with our YAML reader, so that `time: 12:00:00` is no number.
"""

from dd_lightning.experiment.settings.defaults import store_defaults
from dd_lightning.experiment.settings.hydra_files import use_our_yaml_reader

store_defaults()
use_our_yaml_reader()
