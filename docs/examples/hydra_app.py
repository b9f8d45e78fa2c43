"""A Hydra program, which takes the strategy as a setting."""

import hydra
from hydra.core.config_store import ConfigStore
from lightning.pytorch.demos.boring_classes import DemoModel, RandomDataset
from torch.utils.data import DataLoader

TRAINER = {"_target_": "lightning.pytorch.Trainer", "devices": 1, "max_steps": 1000}
ConfigStore.instance().store("train", {"trainer": {**TRAINER, "strategy": "auto"}})


@hydra.main(version_base="1.3", config_path=None, config_name="train")
def main(config):
    loader = DataLoader(RandomDataset(32, 64), shuffle=True)
    hydra.utils.instantiate(config.trainer).fit(DemoModel(), loader)


if __name__ == "__main__":
    main()
