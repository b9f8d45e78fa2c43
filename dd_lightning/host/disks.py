"""Whether a folder is on a disk that other machines share."""

from __future__ import annotations

import re
from pathlib import Path

MOUNTS = Path("/proc/self/mounts")
NETWORK = re.compile(  # types of file system
    r"nfs.*|cifs|smb3|lustre|gpfs|beegfs|ceph|panfs|wekafs|afs"
    r"|fuse\.(ceph.*|glusterfs|sshfs|s3fs|gcsfuse|rclone|juicefs)"
)


def is_on_network_disk(folder: Path, mounts: Path = MOUNTS) -> bool:
    """Return whether the folder is on a network file system, or False if that is unknown."""
    if not mounts.exists():
        return False
    types = {}
    for line in mounts.read_text(errors="surrogateescape").splitlines():
        _, point, kind, *_ = line.split(" ")
        # The kernel writes a space in a path as the octal escape \040.
        types[Path(re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), point))] = kind
    folder = folder.resolve()
    kind = next(
        (types[ancestor] for ancestor in (folder, *folder.parents) if ancestor in types), ""
    )
    return NETWORK.fullmatch(kind) is not None
