"""Fleets under `algorithm.codec=auto`, whose payloads take as long as their bytes need.

`Spec.transfer` and `Spec.down` are the seconds of a fragment in 4 bits. Beside the toy model, the
real codecs carry a random walk down to every learner, so that a change which does not fit what the
learner holds fails its checksum.
"""

from __future__ import annotations

import torch

from dd_lightning.protocol import actions as act
from dd_lightning.protocol import messages as msg
from dd_lightning.protocol.bandwidth.link_plan import cost
from dd_lightning.protocol.delivery.downloads import KEPT_CHANGES
from dd_lightning.protocol.lineage import MOST_LAG
from dd_lightning.transport.payload import PayloadCodec, encode_values
from dd_lightning.transport.versions import Published, ReceivedVersions
from tests.support.fleet_clock import ClockFleet, FollowingLife

ELEMENTS, FULL_BYTES = 256, 132


class DecodingLife(FollowingLife):
    def begin(self, now):
        self.versions = ReceivedVersions()
        super().begin(now)

    def deliver(self, message, payload, now):
        if isinstance(message, msg.Fragment):
            payload, data = payload
            if message.version >= self.received.get(message.fragment, (-1, -1)):
                self.versions.take(self.fleet.walk_codec, message, data)
        super().deliver(message, payload, now)


class LinkFleet(ClockFleet):
    life = DecodingLife

    def __init__(self, specs, seed=0, **config):
        config["algorithm"] = {"codec": "auto", **config.get("algorithm", {})}
        super().__init__(specs, seed, **config)
        self.codec, self.generator = "int4", torch.Generator().manual_seed(seed)
        fragments = [["walk"]] * self.config.algorithm.fragments
        self.walk_codec = PayloadCodec([msg.TensorInfo("walk", (ELEMENTS,))], fragments, "auto")
        self.walks, self.before = {}, {}
        self.downloads = []  # (time, learner, codec)

    def walk(self, fragment):
        if (self.epoch, fragment) not in self.walks:
            whole = encode_values({"walk": torch.randn(ELEMENTS, generator=self.generator)})
            version = self.core.run.versions[fragment]
            floor = max(0, version[1] - MOST_LAG)  # as in `Merger`
            made = Published(self.walk_codec, fragment, version, whole, floor=floor)
            self.walks[self.epoch, fragment] = made
        return self.walks[self.epoch, fragment]

    def move(self, action, used):
        super().move(action, used)
        before = self.walk(action.fragment)
        theta = {"walk": before.values["walk"] + torch.randn(ELEMENTS, generator=self.generator)}
        made = before.next(action.version, theta, KEPT_CHANGES, plan=action.downloads)
        assert len(made.copies.values) <= 5 and len(made.copies.changes) == len(
            action.downloads.copies
        )
        self.walks[self.epoch, action.fragment], self.before[action.fragment] = made, before

    def one(self, action):
        if isinstance(action, act.SendFragment):
            p = action.fragment
            # a merge that takes no time may have overtaken this action
            walk = self.walk(p) if self.walk(p).version == action.version else self.before[p]
            message, sent = walk.message(action)
            self.downloads.append((self.now, action.session.split(".")[0], sent.payload.codec))
            payload = {f"w{p:03d}": self.theta[p].clone()}, sent.data
            return self.to_learner(action.session, message, payload, self.now)
        if isinstance(action, act.Forget):
            self.walk(action.fragment).forget(action.version)
        super().one(action)

    def size_of(self, message):
        if isinstance(message, msg.Fragment):
            return message.payload.num_bytes / FULL_BYTES if message.version[1] else self.first_size
        if isinstance(message, msg.ContributionHeader):
            return cost(message.bits or (4 if message.payload.kind == "delta" else 32))
        return 0.01

    first_size = 0.0  # of the first weights; with 0 all begin together, and no link is known
