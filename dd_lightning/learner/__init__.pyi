from .adapter import Adapter as Adapter
from .errors import CannotTakePart as CannotTakePart
from .learner import Learner as Learner
from .loops.fabric import FabricStrategy as FabricStrategy
from .loops.huggingface import DecoupledDiLoCoCallback as DecoupledDiLoCoCallback
from .monitor import DecoupledDiLoCoMonitor as DecoupledDiLoCoMonitor
from .options import Options as Options
from .strategy import DecoupledDiLoCoStrategy as DecoupledDiLoCoStrategy
