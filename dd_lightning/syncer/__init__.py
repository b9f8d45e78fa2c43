"""The syncer's process: the global parameters as a LightningModule, its server, its checkpoints."""
