"""Whether a folder is on a disk that other machines share."""

from __future__ import annotations

import re
from pathlib import Path

import psutil

NETWORK = re.compile(  # types of file system
    r"nfs.*|cifs|smb3|lustre|gpfs|beegfs|ceph|panfs|wekafs|afs"
    r"|fuse\.(ceph.*|glusterfs|sshfs|s3fs|gcsfuse|rclone|juicefs)"
)


def is_on_network_disk(folder: Path) -> bool:
    """Return whether the innermost mount above the folder is a network file system."""
    types = {Path(disk.mountpoint): disk.fstype for disk in psutil.disk_partitions(all=True)}
    folder = folder.resolve()
    kind = next((types[above] for above in (folder, *folder.parents) if above in types), "")
    return NETWORK.fullmatch(kind) is not None
