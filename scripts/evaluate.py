"""The same as `dd-lightning evaluate`."""

import sys

from dd_lightning.cli import main

if __name__ == "__main__":
    sys.exit(main(["evaluate", *sys.argv[1:]]))
