"""The strict judge checks fleets of every kind, half of them with several syncers.

`TEST_SEED=N TEST_DRAWS=125 pytest tests/protocol/recovery/test_any_fleet.py -k fresh` plays a
thousand, with the seeds from N on. Each takes one to three seconds.
"""

import pytest

from tests.draws import each_seed
from tests.support.fleet_aftershocks import drawn_aftershock
from tests.support.fleet_draws import play, play_seed

pytestmark = [pytest.mark.property, pytest.mark.timeout(600)]

ONCE_FAILED = {
    1799200000: "a round waits for a pull that has never left",
    1799200036: "a faster and poorer survivor displaces the source",
    1799200039: "a small and a slow site make a quorum without the large one",
    1799200060: "the first round waits long for the sites",
    1799200107: "a survivor has lost the syncer before the others",
    1799200112: "a fragment is recovered twice",
    1799200120: "a fragment goes on without the source",
    1799200130: "a crash has cut the replacement of merged work short",
    1799400004: "a sleeper applies one fragment of a syncer that has died",
    1799400051: "survivors of two starts have trained on one checkpoint",
    1799400070: "a site gets the final weights after its release",
    1799500029: "a thin survivor holds fragments of different versions",
    1799500082: "a survivor returns near the end of a recovery",
    1799500111: "a survivor of an earlier start returns in the middle of a recovery",
    1799500121: "a survivor is two merges behind the checkpoint",
    1799500201: "a late recovery leaves a site to download the final weights",
    1799500206: "a slow site has three uploads on their way",
    1799600013: "a sole survivor has missed downloads",
    1799700005: "a site gets its data slot back from a newcomer",
    1799700095: "a slow site returns with stale work",
    1799700109: "a missed merge holds a peer's work of the same time",
    1799700119: "one of the survivors has finished",
    1799700143: "a new site trains through a slow recovery",
    1799700153: "a forgotten site gets its data slot back",
    1799700158: "a survivor returns while another replaces the model",
    1799700187: "survivors of two starts are about equally rich",
    1799700385: "a late survivor applies a version that the former syncer had sent",
    1799700452: "one fragment of a survivor has too few steps of its own to catch up",
    1799700573: "the operator stops the run in the middle of a recovery",
    1799700616: "each of two thin survivors would stand in for the other",
    1799700653: "a thin survivor is two merges behind in some fragments",
    1799700683: "a survivor that is too late holds a copy of the model",
    1799700789: "a second crash destroys the record of lost steps",
    1799700891: "a site resumes from its checkpoint, and nobody else trains",
    1799700939: "a survivor is cut off after the recovery of one fragment",
    1799700983: "two survivors return at the same moment",
    1799800031: "a small site has made more merges from an old checkpoint than a survivor holds",
    1799800041: "all links are thin, so each apply discards several steps",
    1799800075: "the awaited survivor has finished when it returns",
    1799800080: "a checkpoint is due in a recovery that has lost its survivor",
    1799900031: "a site that has resumed from its file meets a second restart",
    1799700281: "finished survivors differ in their links and their steps",
    1799700589: "the only survivor dies in the recovery, and the operator rolls back",
    1799800038: "a second crash ends a recovery, and the richest survivor returns too late",
    1799800072: "a fast survivor holds only some fragments of a recovery",
    1800200080: "new sites would dilute the fragments in which the source catches up",
    1800200259: "a source is cut off for long, and replaces all fragments when it returns",
    1800200296: "the syncer crashes in a slow recovery that has left a survivor out",
    1800200365: "a newcomer is quicker than the steps that a slow recovery has delayed",
    1800200482: "only a late survivor knows that there is a large site",
    1800200498: "all sources are lost after their last step",
    1800201014: "the run is stopped before any checkpoint knows the sites' sizes",
    1800201029: "the source dies, and a richer survivor has come in the middle",
    1800201221: "a thin survivor has slept, and must catch up in most fragments",
    1800202050: "a source pauses in the middle of the recovery",
    1800203086: "a finished source returns from its file after the last merge has begun",
    1800204035: "a site adds its outage to the recovered weights under a budget",
    1800204078: "a richer site has missed one long merge",
    1800204100: "a site reloads slowly after a rollback, while another trains",
    1800204104: "a forgotten site takes its data slot back after a restart",
    1800204184: "a slow recovery over thin links is followed by long merges",
    1800204215: "a round closes while a site downloads the version to which it adds its work",
    1800205327: "a survivor returns when some fragments have had only one merge",
    1800205377: "new sites train as many tokens as a lost source held",
    1800206205: "the run ends while a site adds its outage to the recovered weights",
    1800206308: "the only survivor had downloaded half of the recovered fragments",
    1800206407: "a site from a file cannot add its work in all fragments",
    1800206430: "a former source finishes on versions that another site has replaced",
    1800209187: "an ordinary round and one of a recovery wait for each other's buffers",
    1800209474: "the only source pauses for long with two fragments left",
    1800211074: "one fragment of a source lacks merges that the checkpoint has",
    1800211184: "only a new site is left, and nobody knows how quick it is",
    1800300841: "a second source had not yet got two fragments of the first recovery",
    1800300463: "a checkpoint has one recovered fragment, which a late source lacks",
    1799800068: "the syncer crashes while it overwrites a survivor, which then becomes the source",
    1800211289: "the source dies, and the thin links of its successors bring them in by turns",
    1800211301: "after two rollbacks, rounds wait for thin links, whose applies discard steps",
    1800211328: "the only site that trains is overwritten by downloads that take many steps",
    1800211419: "the syncer crashes when a late survivor has downloaded a third of the model",
    1800400101: "a survivor that has downloaded two fragments takes the run to its step",
    1800500099: "an evicted source returns from its file, and holds the only copy of two fragments",
    1800500196: "rounds wait for a link that has become thin",
    1800500391: "a broken download has replaced some of a file's weights",
    1800500392: "two crashes interrupt a recovery, through which new sites have trained",
    1800500406: "a new site is cut off in the middle of a recovery, and later becomes the source",
    1800500454: "the survivor that has led the schedule is lost before the first merge",
    1800500405: "the richest survivor makes its last step during its first upload",
    1800600325: "a survivor is far ahead of the leader in half of its fragments",
    1800700474: "one of three sources makes its last step during an upload",
    1800600669: "three crashes interrupt a slow recovery, whose last source has unequal fragments",
    1800800235: "one of three sources finishes in the middle of the recovery",
    1800800906: "a large site returns from its file just after a long merge of a tiny one",
    1812300014: "a tiny site uses up the schedule while the large one is cut off",
    1800211065: "a crash ends a slow recovery, and new sites stand in for its thin source",
    1800500243: "a site is cut off in its download of the recovered model, and becomes the source",
    1800600506: "one source crashes and one pauses in a recovery, and then the syncer is lost",
    1800800731: "one of two sources is cut off before its last fragment, for longer than the wait",
    1812400017: "an install takes many steps, over a thin link that is not measured yet",
    1812600095: "the fragments of a distant syncer lose other steps on their way than the rest",
    1799428116: "a fragment's first turn after a commit or a resume comes almost a round late",
}
AFTERSHOCKS_THAT_ONCE_FAILED = [87, 89, 147, 148, 219, 2067, 3024, 3121]
AFTERSHOCKS_THAT_ONCE_FAILED += [1812300008, 1812300009, 1812300012, 1812400016, 1812500024]
AFTERSHOCKS_THAT_ONCE_FAILED += [1812600008, 1812600098, 1799502715, 1799556672]


@each_seed(slow=8)
def test_fresh_fleets(seed):
    play_seed(seed)


@each_seed(quick=1, slow=8, first=1000, once_failed=AFTERSHOCKS_THAT_ONCE_FAILED)
def test_a_second_failure_in_or_soon_after_a_recovery(seed):
    play(drawn_aftershock(seed))


@pytest.mark.slow
@pytest.mark.parametrize("seed", ONCE_FAILED, ids=ONCE_FAILED.values())
def test_fleets_that_once_failed(seed):
    play_seed(seed)
