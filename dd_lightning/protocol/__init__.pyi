from .config import SyncerConfig as SyncerConfig
