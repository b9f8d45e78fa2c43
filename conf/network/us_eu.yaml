# Both sides of the Atlantic: AWS us-east-1, eu-west-1 (Ireland), eu-central-1 (Frankfurt).
name: us_eu  # in reports
regions: [us_east, eu_west, eu_central]  # where learners and syncer may be
syncer_region: us_east  # where the syncer is
links:
  default: {jitter_ms: 1, loss: 0, tcp: bbr, window_mib: 24}
  us_east-eu_west: {rtt_ms: 66, mbit_s: 1050}       # one stream: 1056-1063
  us_east-eu_central: {rtt_ms: 89, mbit_s: 750}     # 754-760
  eu_west-eu_central: {rtt_ms: 23.6, mbit_s: 2850}  # 2849-2874
outages: []  # [{region: eu_west, start_s: 20, seconds: 10}, ...], or pair: a-b
assumed: [jitter_ms, loss]  # figures that the source does not give
source: "doitintl/intercloud-throughput, results_202202 (ping, iperf, Feb 2022)"  # of the figures
