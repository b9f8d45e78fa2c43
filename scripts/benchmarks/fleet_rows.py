"""A synthetic tape of a fleet whose machines are replaced, with the rows that a syncer writes."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from dd_lightning.stored.event_log import SCHEMA

Row = dict[str, Any]
TOKENS = 4096  # of a step
ROUND_BYTES = 21_000_000


@dataclass
class Machine:
    """A learner, with its tokens by fragment."""

    name: str
    merged: list[int]
    lost: list[int]
    step: int = 0

    def ledger(self) -> list[dict[str, int]]:
        """Return its account as the syncer writes it."""
        done = self.step * TOKENS
        return [
            {"processed": done, "merged": merged, "lost": lost, "pending": done - merged - lost}
            for merged, lost in zip(self.merged, self.lost, strict=True)
        ]


class FleetRows:
    """Makes a round and a step each second. Digests, times and losses are random.

    Args:
        replace_every: after so many rounds the oldest machine is replaced under a new id.
        remembered: how many of those that are gone are not forgotten yet.
    """

    def __init__(self, sites: int, fragments: int, replace_every: int, remembered: int) -> None:
        self.live: list[Machine] = []
        self.gone: list[Machine] = []
        self.round = self.joins = 0
        self._sites = sites
        self._fragments = fragments
        self._replace_every = replace_every
        self._remembered = remembered
        self._random = random.Random(0)

    def start(self) -> Iterator[Row]:
        """Yield the rows before the first round."""
        config = {"mode": "processes", "learners": self._sites}
        yield self._row("run", schema=SCHEMA, config=config, seed=0, versions={})
        yield self._row("syncer_start", epoch=1, versions=[], ledgers={}, forgotten=[])
        names = [[f"w{n}"] for n in range(self._fragments)]
        sizes = [10**7] * self._fragments
        yield self._row("layout", fragments=names, averaged=[], elements=sizes, fingerprint="")
        for _ in range(self._sites):
            yield from self._join()

    def rounds(self, count: int) -> Iterator[Row]:
        """Yield the rows of the next rounds."""
        for _ in range(count):
            self.round += 1
            yield from self._round()
            if self.round % 2 == 0:
                yield from map(self._stats, self.live)
            if self.round % self._replace_every == 0:
                yield from self._replace()

    def _row(self, event: str, of: Machine | None = None, **fields: Any) -> Row:
        who = {} if of is None else {"learner": of.name, "generation": 1}
        t_s = round(self.round + self._random.random() / 10, 6)
        return {"event": event, "t_s": t_s, **who, **fields}

    def _noise(self, names: str) -> dict[str, Any]:
        return {name: self._random.random() for name in names.split()}

    def _join(self) -> Iterator[Row]:
        self.joins += 1
        machine = Machine(f"host-{self.joins:05d}", [0] * self._fragments, [0] * self._fragments)
        self.live.append(machine)
        state = {"state_from": "peer", "state_step": 0, "data_position": 0}
        yield self._row("join", machine, cause="join", continues=False, **state)
        yield self._row("state", machine, state="training")

    def _replace(self) -> Iterator[Row]:
        machine = self.live.pop(0)
        self.gone.append(machine)
        yield self._stats(machine)
        yield self._row("dead", machine, cause="connection closed")
        for fragment, entry in enumerate(machine.ledger()):
            machine.lost[fragment] += entry["pending"]
            yield self._row(
                "lost", machine, fragment=fragment, tokens=entry["pending"], cause="dead"
            )
        if len(self.gone) > self._remembered:
            oldest = self.gone.pop(0)
            yield self._row("forgotten", learner=oldest.name, fragments=oldest.ledger())
        yield from self._join()
        yield self._row("checkpoint", epoch=1, file=f"step-1-{self.round}.ckpt", tokens_merged=0)

    def _round(self) -> Iterator[Row]:
        base, fragment = divmod(self.round - 1, self._fragments)
        key: Row = {"epoch": 1, "round": self.round, "fragment": fragment}
        names = [machine.name for machine in self.live]
        version = [1, base + 1]
        yield self._row("round_open", **key, roster=names, quorum=1)
        for machine in self.live:
            machine.step += 1
            tokens = (machine.step - 1) * TOKENS - machine.merged[fragment] - machine.lost[fragment]
            machine.merged[fragment] += tokens
            yield self._row("contribution", machine, **key, step=machine.step, tokens=tokens) | {
                "steps": tokens // TOKENS,
                "base_version": [1, base],
                "digest": self._random.randbytes(8).hex(),
                "verdict": "accepted",
                "weight": float(tokens * TOKENS),
                "odometer": machine.step * TOKENS,
                "bytes": ROUND_BYTES,
                "staleness": 0,
            }
        yield self._row("merge", **key, version=version, contributors=names) | {
            **self._noise("quorum_s grace_s agreement outer_norm cosine merge_s"),
            "weights": [1.0] * len(names),
            "norms": self._noise(" ".join(names)),
            "digest": self._random.randbytes(8).hex(),
            "progress": self.round,
        }
        for machine in self.live:
            machine.lost[fragment] += TOKENS
            yield self._row("apply", machine, step=machine.step, **key, version=version)
            yield self._row("lost", machine, fragment=fragment, tokens=TOKENS, cause="overlap")

    def _stats(self, machine: Machine) -> Row:
        return self._row("learner_stats", machine, progress=self.round, step=machine.step) | {
            **self._noise("step_seconds_p50 step_seconds_p99 boundary_ms_p50 boundary_ms_p99"),
            **self._noise("learning_rate rtt_ms_p50 rho"),
            "odometer": machine.step * TOKENS,
            "seconds_stepping": 0.95 * machine.step,
            "loss": 2 + 8 / self.round**0.5 + self._random.random() / 10,
            "bytes_up": machine.step * ROUND_BYTES,
            "bytes_down": machine.step * ROUND_BYTES,
        }
