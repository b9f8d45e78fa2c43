"""Where tests let a process die: every named line of the program, and the state it dies in.

`crash_points.watch(Armed(plan, tape))` arms a process. The arrival that was planned appends a line
to `tape`, forces it to the disk, and the process kills itself.
"""

from __future__ import annotations

import json
import os
import signal
import threading
import time

SYNCER_POINTS: dict[str, str] = {
    "lock.taken": "the lock is held, the epoch is still the one before",
    "lock.epoch_partial": "the new epoch is in a temporary file",
    "lock.epoch_written": "the epoch has grown, the run's settings are the old ones",
    "start.begun": "the run's id and beginning are written, the tape is not open",
    "start.channel_bound": "the channel listens, no store tells where",
    "start.store_serves": "learners can come, the ports are in no file",
    "start.ports_written": "the ports are in their file, the epoch is still the one before",
    "start.tape_opened": "the tape is there, the core is not",
    "tape.half_row": "half of a row is on the tape",
    "join.admitted": "the core has admitted a learner, which has not heard",
    "initial.received": "a fragment of version 0 has come, the core has not heard",
    "merge.begun": "a merge was taken off the queue, Θ is as before",
    "merge.stepped": "Θ has moved, its new version exists nowhere else",
    "merge.done": "the merge is done, the core has not heard",
    "merge.booked": "the merge is booked; it is not on the tape, no learner has it",
    "merge.told": "the merge is on the tape and on its way to learners",
    "checkpoint.asked": "a checkpoint was handed out, nothing of it is copied",
    "checkpoint.begun": "the state is fixed, no file exists",
    "checkpoint.half_written": "the first bytes are in the temporary file",
    "checkpoint.written": "the temporary file is whole, not forced to the disk",
    "checkpoint.synced": "the temporary file is on the disk under its temporary name",
    "checkpoint.renamed": "the checkpoint is there; the core has not heard, old ones are too",
    "checkpoint.removed_old": "one of the old checkpoints is gone",
    "checkpoint.told": "the checkpoint is on the tape, learners were released on it",
    "end.before_last_checkpoint": "nobody trains; the last checkpoint was not handed out",
    "end.done": "the core is done; every learner was let go",
    "end.before_run_end": "the run is over, its end is not on the tape",
    "end.run_end_written": "the tape is whole, the process has its connections",
    "end.summary": "everything is closed, the summary is not written",
}
"""Name to the state in which the syncer dies there."""
SHARD_POINTS: dict[str, str] = {
    "checkpoint.part_written": "a further syncer's part is on its disk, the first has not heard",
    "checkpoint.part_collected": "the first syncer has that part, the checkpoint does not exist",
}
LEARNER_POINTS: dict[str, str] = {
    "learner.joining": "nothing was said to the syncer",
    "learner.admitted": "it has a generation and holds nothing of Θ",
    "learner.half_loaded": "some fragments are loaded, others are not",
    "learner.loaded": "Θ is loaded, no step was made",
    "learner.stepped": "a step was made that nobody has heard of",
    "learner.snapshot_taken": "a snapshot for a round is in host memory only",
    "learner.upload_encoded": "a contribution is ready to be sent",
    "learner.upload_sent": "a contribution is on its way, the socket may hold half of it",
    "learner.applied": "a fragment was applied, the syncer has not heard",
    "learner.checkpoint_begun": "its own checkpoint is about to be written",
    "learner.checkpoint_written": "its own checkpoint is there, the syncer has not heard",
    "learner.finished": "the last step is done, nothing of it is handed in",
    "learner.finish_said": "it has said so, its last work is not merged",
    "learner.released": "its work is merged and on the disk, it has not left",
}
"""Name to the state in which the learner dies there."""
POINTS: tuple[str, ...] = (*SYNCER_POINTS, *SHARD_POINTS, *LEARNER_POINTS)


class Armed:
    """The points at which this process is to die, and arrivals so far.

    Args:
        plan: "point[:nth][,point...]"; the nth arrival (default 1) fires.
        tape: file that gets a JSON line when a point fires.

    Raises:
        ValueError: `plan` names no point, or there is no tape to prove that it fired.
    """

    def __init__(self, plan: str, tape: str) -> None:
        self._left: dict[str, int] = {}  # arrivals until it fires
        self._tape = tape
        self._lock = threading.Lock()
        for item in plan.split(","):
            name, colon, nth = item.strip().partition(":")
            if name not in POINTS:
                raise ValueError(f"the plan names {name!r}; allowed: {', '.join(POINTS)}.")
            if colon and not (nth.isdecimal() and int(nth) > 0):
                raise ValueError(f"the plan is {item!r}; allowed: {name}:N with N from 1 on.")
            self._left[name] = int(nth) if colon else 1
        if not tape:
            raise ValueError("there is no tape; give the file that proves what fired.")

    def is_next(self, name: str) -> bool:
        """Whether the next arrival at `name` fires."""
        return self._left.get(name) == 1

    def arrive(self, name: str) -> None:
        """Count; die at the arrival that was planned."""
        with self._lock:
            left = self._left.get(name)
            if left is None:
                return
            self._left[name] = left - 1
            if left == 1:
                self._die(name)

    def _die(self, name: str) -> None:
        row = json.dumps({"point": name, "pid": os.getpid(), "wall_s": time.time()})
        descriptor = os.open(self._tape, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.write(descriptor, f"{row}\n".encode())
        os.fsync(descriptor)
        os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(60.0)  # the signal comes before this returns; no line after the point may run
