"""An oracle of which version of a fragment was made from which, over all starts of the syncer."""


class Ancestry:
    """It knows only what the fleet has seen: the merges, and the checkpoint of each start."""

    def __init__(self):
        self.parents = {}  # by fragment and version
        self.loaded = {}  # by epoch: the versions in its checkpoint

    def restarted(self, epoch, state):
        self.loaded[epoch] = [tuple(version) for version in state["versions"]]

    def line(self, fragment, version):
        """Return the version under its first name, and its ancestors, the newest first."""
        found = []
        while version is not None:
            while (fragment, version) not in self.parents and version[0] in self.loaded:
                version = (self.loaded[version[0]][fragment][0], version[1])
            found.append(version if version[1] else "first weights")
            version = self.parents.get((fragment, version))
        return found

    def merged(self, merge, before, used, may_replace=False):
        """All weights in a merge descend from the version before it, or from that one's parent.

        A re-anchor goes on from the line of a checkpoint instead, and never has fewer merges.
        One of its sources must be on that line, unless the run has said that it `may_replace` it.
        """
        fragment = merge.fragment
        assert merge.version[1] > before[1]
        bases = [one.header.base for one in used if merge.reanchor or not one.header.bits]
        start = self.loaded.get(merge.epoch, {fragment: (merge.epoch, 0)})[fragment]
        ancestors = self.line(fragment, start if merge.reanchor else before)[:2]
        on_the_line = [
            (merge.reanchor and (base[1] >= before[1] or may_replace))
            or set(ancestors) & set(self.line(fragment, base))
            for base in bases
        ]
        assert (any if merge.reanchor else all)(on_the_line), (
            f"fragment {fragment}: weights on {bases} are merged into {before}"
        )
        self.parents[fragment, merge.version] = max(bases) if merge.reanchor else before
