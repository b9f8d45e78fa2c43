"""The environment of a real Ray that talks to nothing but this machine."""

import functools
import inspect
import os
import subprocess
import sys
from pathlib import Path

TEST_S = 550
CALL = """
import pathlib, runpy, sys
file, name, folder = sys.argv[1:]
runpy.run_path(file)[name].__wrapped__(pathlib.Path(folder))
"""


def ray_environment(folder: Path) -> dict[str, str]:
    """Even with its usage statistics off, Ray asks the clouds' metadata addresses where it runs,
    unless the home folder has a cluster's configuration."""
    home = folder.parent / "ray-home"  # one for all tests, since a process reads Ray's token once
    home.mkdir(exist_ok=True)
    (home / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
    return {
        "HOME": str(home),
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_raylet_start_wait_time_s": "120",
    }


def in_a_process_with_ray(test):
    """Run a test, whose only fixture is `tmp_path`, in a new process with that environment.

    Once a process has started Ray, its forks may crash, such as a later test's loader workers.
    """

    @functools.wraps(test)
    def run(tmp_path):
        environment = os.environ | ray_environment(tmp_path)
        command = [sys.executable, "-c", CALL, inspect.getfile(test), test.__name__, tmp_path]
        root = Path(__file__).parents[2]
        subprocess.run(command, cwd=root, env=environment, check=True, timeout=TEST_S)

    return run
