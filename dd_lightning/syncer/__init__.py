"""The syncer's process: the global parameters as a LightningModule, its server, its checkpoints."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach(
    __name__,
    submod_attrs={
        "checkpoints": [
            "BackgroundCheckpointIO",
            "CheckpointWriter",
            "Saved",
            "Unwritten",
            "complete_cuts",
            "cut_file",
            "note_last_cut",
            "read_manifest",
            "remove_unfinished",
        ],
        "command": ["EXIT_CODES", "MOVED_CODE"],
        "folder": [
            "Disk",
            "RunLock",
            "RunLocked",
            "Started",
            "list_checkpoints",
            "newest_checkpoint",
            "read_started",
        ],
        "module": ["Bell", "Merged", "Merger", "RoundStream", "SyncerModule", "Theta"],
        "run": ["SyncerRun", "make_trainer"],
        "runtime": ["Listening", "SyncerRuntime"],
        "server": ["SendQueue", "SyncerServer"],
        "settings": ["SyncerSettings", "load_config", "parse"],
        "status": [
            "FRESH_S",
            "MOST_A_SECOND",
            "MOST_SESSIONS",
            "Operators",
            "RATE_S",
            "StatusFile",
            "StatusReport",
            "TapeFeed",
            "UnknownPeers",
            "package_versions",
            "without_paths",
        ],
    },
)
