from .algorithm.inner import MuonWithAdamW as MuonWithAdamW
from .algorithm.inner import muon as muon
from .errors import SettingError as SettingError
from .learner.data.preparing import one_at_a_time as one_at_a_time
from .learner.data.sharding import DataSlot as DataSlot
from .learner.data.slots import data_slot as data_slot
from .learner.folders import own_path as own_path
from .learner.learner import Learner as Learner
from .learner.loops.fabric import FabricStrategy as FabricStrategy
from .learner.loops.huggingface import DecoupledDiLoCoCallback as DecoupledDiLoCoCallback
from .learner.monitor import DecoupledDiLoCoMonitor as DecoupledDiLoCoMonitor
from .learner.strategy import DecoupledDiLoCoStrategy as DecoupledDiLoCoStrategy
from .protocol.config import SyncerConfig as SyncerConfig
from .syncer.module import SyncerModule as SyncerModule

__version__: str
