"""The syncer of a replay: it merges what the tape names, and says what the run's syncer said."""

from __future__ import annotations

import copy
import itertools
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import convert, structs
from torch import Tensor

from dd_lightning.algorithm import contribution_weight
from dd_lightning.algorithm.fragments import join_rows
from dd_lightning.algorithm.outer import build_outer_optimizer
from dd_lightning.lab.simulate.replay_script import (
    CannotReplay,
    LifeScript,
    MergeStep,
    Restart,
    Script,
    TapedApply,
    TapedContribution,
    TapedJoin,
)
from dd_lightning.protocol.actions import MAIN, ROUNDED, DownloadPlan, Merge, MergeResult
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.layout import Layout, build_layout
from dd_lightning.protocol.messages import (
    Contribution,
    Fragment,
    Freeze,
    Pull,
    RoundKey,
    TensorInfo,
    Version,
    Welcome,
)
from dd_lightning.syncer.module import Merger, Theta
from dd_lightning.theta import parameters_sha256
from dd_lightning.transport.payload import PayloadCodec, encode_values
from dd_lightning.transport.versions import Published


class ReplaySyncer:
    """Θ under the run's own rules, and what the syncer would say to each life.

    Θ begins when the first learner has handed in version 0. The guard (`max_norm_ratio`) is off,
    since the tape's contributors do not include those that it refused. A version's bytes are kept
    until the last apply that needs them.
    """

    def __init__(self, script: Script, config: SyncerConfig) -> None:
        self.has_theta = False
        self.made_by: dict[tuple[int, Version], RoundKey] = {}
        self.versions: list[Version] = []
        self.config = config
        self._fingerprint = script.layout["fingerprint"]
        self._algorithm = structs.replace(config.algorithm, max_norm_ratio=None)
        self._epoch = next(iter(script.lives.values())).joins[0].epoch
        self._layout: Layout | None = None  # once a learner has joined, as the codec
        self.codec: PayloadCodec
        self._initial: dict[str, Tensor] = {}  # what has come of version 0
        self._merger: Merger  # from version 0 on, as the optimizer
        self._optimizer: Any
        # the last round that merged a contribution, by incarnation and fragment
        self._merged: dict[tuple[str, int], RoundKey] = {}
        # by fragment and version: its values, who got which, and `_merged` as it was then
        self._published: dict[tuple[int, Version], tuple[Published, DownloadPlan, dict]] = {}
        self._applies = Counter(
            (apply.fragment, apply.version)
            for life in script.lives.values()
            for apply in itertools.chain(life.applies, *(model.applies for model in life.models))
        )
        # A checkpoint is a state between two merges; the last that fits is the one gone back to.
        # Of each its values, the optimizer's state, and `_merged`.
        self._targets = {step.merges for step in script.course if isinstance(step, Restart)}
        self._kept: dict[tuple[int, ...], tuple[dict[str, Tensor], Any, dict[Any, RoundKey]]] = {}

    # What it says.

    def welcome(
        self, script: LifeScript, join: TapedJoin, tensors: tuple[TensorInfo, ...]
    ) -> Welcome | None:
        """The answer to a join; None while the syncer has not been started for it."""
        layout = self._layout or self._build_layout(tensors)
        if self.has_theta and self._epoch < join.epoch:
            return None
        row, incarnation = join.row, script.incarnation
        return Welcome(
            frozen=layout.frozen,
            learner=script.learner,
            number=0,
            generation=row["generation"],
            epoch=join.epoch,
            run_id=self.config.run_id or "replay",
            config=self.config.to_dict(),
            fragments=layout.fragments,
            averaged=tuple(sorted(layout.averaged)),
            fingerprint=layout.fingerprint,
            send_initial=not self.has_theta,
            clock=row["clock"],
            offset=row["offset"],
            next_round=row["next_round"],
            # by the tape: the learner may hear this before the replay has played those merges
            merged_upto=tuple(
                join.merged.get(index, self._merged.get((incarnation, index)))
                for index in range(layout.num_fragments)
            ),
            data_slot=row["data_slot"],
            num_data_slots=self.config.num_data_slots,
            data_position=row["data_position"],
            start_step=row["start_step"],
            position=row.get("position"),
            pace=layout.num_fragments,  # no limit: the tape says what a boundary does
            peer_address="",
            donated=join is script.joins[0] and script.waits_for_state,
            resumes=row.get("resumes", False),
        )

    def fragment(
        self, script: LifeScript, apply: TapedApply
    ) -> tuple[Fragment, Mapping[str, Any]] | None:
        """The version that an apply took over, with its tensors; None while it is not merged."""
        place = (apply.fragment, apply.version)
        if place not in self._published:
            return None
        version, plan, merged = self._published[place]
        names = (one.name for one in plan.copies if script.learner in one.learners)
        name = ROUNDED if place in script.rounded else next(names, MAIN)
        published = version.copy(name)
        self._applies[place] -= 1
        if not self._applies[place]:
            del self._published[place]
        message = Fragment(
            generation=apply.generation,
            fragment=apply.fragment,
            version=apply.version,
            round=self.made_by[place],
            merged_upto=merged.get((script.incarnation, apply.fragment)),
            payload=published.payload,
            coarse=name != MAIN,
            keep=apply.keeps or script.learner in plan.keeping,
            floor=plan.floor,
        )
        if name == ROUNDED:
            published = self.codec.downloaded(apply.fragment, published.payload, published.data)
        return message, published.tensors(self._layout.shapes)

    def pull(self, taped: TapedContribution) -> Pull:
        """The question that a contribution answered."""
        return Pull(
            generation=taped.generation,
            epoch=taped.key[0],
            round=taped.key[1],
            fragment=taped.fragment,
            base=tuple(taped.row["base_version"]),
            merged_upto=self._merged.get((taped.incarnation, taped.fragment)),
            final=taped.final,
            pace=self.config.algorithm.fragments,
            values=taped.row["kind"] == "values",
            bits=taped.row.get("bits", 0),
        )

    def freeze(self, parts: Sequence[TapedContribution], order: int) -> Freeze:
        """The order that the parts of a snapshot answered."""
        taped, fragments = parts[0], range(len(self.versions))
        return Freeze(
            generation=taped.generation,
            epoch=taped.key[0],
            order=order,
            first_round=taped.first_of_pass,
            merged_upto=tuple(self._merged.get((taped.incarnation, index)) for index in fragments),
            bits=max(part.row["bits"] for part in parts),
            missing=dict.fromkeys(fragments, 0),
        )

    def round_of(self, fragment: int, version: Version) -> RoundKey:
        """The round that made a version."""
        return self.made_by.get((fragment, version), (version[0], 0))

    # What it is given.

    def take_initial(self, values: Mapping[str, Any]) -> None:
        """A fragment of version 0; with the last one Θ begins."""
        self._initial |= encode_values(values).tensors(self._layout.shapes)
        if len(self._initial) == sum(map(len, self._layout.fragments)):
            self._set_theta(self._initial, [(self._epoch, 0)] * self._layout.num_fragments)
            self.has_theta = True
            self._keep()

    def receive(self, script: LifeScript, contribution: Contribution) -> Contribution:
        """A contribution after its way to the syncer, with the weight that it has here."""
        encoded = self.codec.encode(contribution)
        rule = self._algorithm
        header = contribution.header
        return Contribution(
            structs.replace(header, payload=encoded.payload),
            self.codec.open(header.fragment, encoded.payload, encoded.data),
            learner=script.learner,
            incarnation=script.incarnation,
            weight=contribution_weight(
                header.tokens, header.steps, rule.sync_every, rule.weights, script.learner
            ),
        )

    def merge(self, step: MergeStep, taken: tuple[Contribution, ...]) -> MergeResult | None:
        """Merge them; None where nobody contributed: Θ stays as it is, under the new version."""
        result, plan = None, convert(step.row.get("downloads", {}), DownloadPlan)
        if taken:
            rule = step.row.get("rule", "")
            job = Merge(
                *step.key,
                step.fragment,
                step.version,
                taken,
                step.reanchor,
                rule=rule,
                downloads=plan,
                stretch=step.row.get("stretch", 1.0),
                keeps_momentum=step.row.get("keeps_momentum", False),
            )
            result = self._merger.merge(job, self._optimizer).result
        for one in taken:
            self._merged[one.incarnation, step.fragment] = step.key
        self._publish(step.fragment, step.version, step.key, plan)
        self._keep()
        return result

    def restart(self, restart: Restart) -> None:
        """Go back to the checkpoint with these merges, in a new epoch.

        Raises:
            CannotReplay: the run was never in such a state.
        """
        if restart.merges not in self._kept:
            raise CannotReplay(
                f"epoch {restart.epoch} went on from a checkpoint with merges {restart.merges}, "
                "at which the event log's merges never were"
            )
        values, optimizer, merged = self._kept[restart.merges]
        self._epoch = restart.epoch
        self._merged = dict(merged)
        self._set_theta(values, [(restart.epoch, n) for n in restart.merges], restart.most_lag)
        self._optimizer.load_state_dict(copy.deepcopy(optimizer))

    # Θ.

    @property
    def theta(self) -> dict[str, Tensor]:
        """Θ now, as a module has it, buffers too."""
        return join_rows(self._values(), itertools.chain(*self._layout.fragments))

    def _values(self) -> dict[str, Tensor]:
        return {name: tensor.detach() for name, tensor in self._merger.theta.by_name.items()}

    def sha256(self) -> str:
        """Of Θ's parameters, as the summary has it."""
        return parameters_sha256(dict(self._merger.theta.root.named_parameters()))

    def _build_layout(self, tensors: tuple[TensorInfo, ...]) -> Layout:
        layout = build_layout(tensors, self.config.algorithm)
        if layout.fingerprint != self._fingerprint:
            raise CannotReplay(
                f"the model has layout {layout.fingerprint}, the event log's run had "
                f"{self._fingerprint}: another version of the task or of its data"
            )
        self._layout = layout
        given = layout.tensors, layout.fragments, self._algorithm.codec
        self.codec = PayloadCodec(*given)
        return layout

    def _set_theta(
        self, values: Mapping[str, Tensor], versions: list[Version], most_lag: float = math.inf
    ) -> None:
        theta = Theta(self._layout, values)
        self.versions = list(versions)
        self._merger = Merger(theta, self._algorithm, versions, lambda: True)
        self._optimizer = build_outer_optimizer(theta.root.parameters(), self._algorithm.outer)
        for fragment, version in enumerate(versions):
            plan = DownloadPlan(floor=int(max(0, version[1] - most_lag)))
            self._publish(fragment, version, (version[0], 0), plan)

    def _publish(self, fragment: int, version: Version, key: RoundKey, plan: DownloadPlan) -> None:
        self.versions[fragment] = version
        self.made_by[fragment, version] = key
        if self._applies[fragment, version]:
            published = self._merger.published[fragment]
            self._published[fragment, version] = published, plan, dict(self._merged)

    def _keep(self) -> None:
        """Keep this state if a restart goes back to it."""
        merges = tuple(number for _, number in self.versions)
        if merges in self._targets:
            values = {name: tensor.clone() for name, tensor in self._values().items()}
            optimizer = copy.deepcopy(self._optimizer.state_dict())
            self._kept[merges] = values, optimizer, dict(self._merged)
