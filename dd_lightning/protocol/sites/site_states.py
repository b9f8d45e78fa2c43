"""The states of an absent site. They stand apart, since `join` needs them without torch."""

NOT_JOINED = "not joined"
NOT_BACK = "not back"  # since the syncer was started again
QUEUED = "queued"
STARTING = "starting"
CRASHED = "crashed"
REFUSED = "refused"
UNREACHABLE = "unreachable"  # by the launcher's SSH
LEFT = "has left"
REVOKED = "revoked"
STOPPED = "by `join --stop`"  # the reason of a site that has left at its operator's wish
