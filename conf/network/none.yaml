# By default, no network is emulated, and learners connect straight to the syncer.
name: none  # The name of this network in reports.
regions: [local]  # The regions in which the learners and the syncer can be.
syncer_region: local  # The region of the syncer.
# A region for each learner. With `null`, the learners take the regions in turn.
learner_regions: null
# The link between each pair of regions, such as `{a-b: {rtt_ms: 66, mbit_s: 1050}}`. An entry
# `default` fills in what the others leave out.
links: {}
# The bandwidth of the syncer's own connection in each direction, which all links share.
syncer_mbit_s: null
# All bandwidths are multiplied by this. Below 1, a tiny model's transfers take as long as a larger
# one's.
bandwidth_scale: 1.0
# Planned outages, such as `[{region: a, start_s: 20, seconds: 10, every_s: 60}]`. Write `pair: a-b`
# for a single link.
outages: []
assumed: []  # The figures that are assumed, because the source does not give them.
source: ""  # Where the figures come from.
