"""The environment of a real Ray that talks to nothing but this machine."""

from pathlib import Path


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
