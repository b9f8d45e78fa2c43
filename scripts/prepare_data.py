"""The same as `dd-lightning prepare`."""

import sys

from dd_lightning.cli import main

if __name__ == "__main__":
    sys.exit(main(["prepare", *sys.argv[1:]]))
