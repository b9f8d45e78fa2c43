"""Hydra's configuration. Whoever composes it reads users' files with our YAML reader, so that
`time: 12:00:00` is no number of minutes."""

from dd_lightning.experiment.settings.hydra_files import use_our_yaml_reader

use_our_yaml_reader()
