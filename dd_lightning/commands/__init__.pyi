from .doctor import THREAD_VARIABLES as THREAD_VARIABLES
from .doctor import timeouts as timeouts
from .parsing import OneLineParser as OneLineParser
from .parsing import integers as integers
from .status import Asker as Asker
