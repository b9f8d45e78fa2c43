from .summary import summarize as summarize
from .tape import TapeError as TapeError
from .tape import read_tape as read_tape
