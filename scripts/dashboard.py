"""The same as `dd-lightning dashboard`."""

import sys

from dd_lightning.cli import main

if __name__ == "__main__":
    sys.exit(main(["dashboard", *sys.argv[1:]]))
