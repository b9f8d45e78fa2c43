from .adapter import Adapter as Adapter
from .errors import CannotTakePart as CannotTakePart
from .options import Options as Options
