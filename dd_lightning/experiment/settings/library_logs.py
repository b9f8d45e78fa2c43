"""Keeps the routine messages of other libraries out of a launch's terminal."""

import logging

# The hub's client logs every request, and the others every step of building a model.
TALKATIVE = ("httpx", "httpx2", "open_clip", "timm")


def quiet_libraries() -> None:
    """Limit `TALKATIVE` to warnings, unless the user has set their level or asked for `DEBUG`."""
    for logger in map(logging.getLogger, TALKATIVE):
        if logger.level == logging.NOTSET and logger.getEffectiveLevel() == logging.INFO:
            logger.setLevel(logging.WARNING)
