# No proxy: learners connect straight to the syncer.
name: none  # in reports
regions: [local]  # where learners and syncer may be
syncer_region: local  # where the syncer is
learner_regions: null  # a region for each learner; null: the regions in turn
links: {}  # by pair, as {a-b: {rtt_ms: 66, mbit_s: 1050}}; `default` fills in what is left out
syncer_mbit_s: null  # limit of the syncer's own line in each direction, which all links share
bandwidth_scale: 1.0  # times all bandwidths; below 1 a tiny model feels a big one's transfers
outages: []  # [{region: a, start_s: 20, seconds: 10, every_s: 60}, ...], or pair: a-b
assumed: []  # figures that the source does not give
source: ""  # of the figures
