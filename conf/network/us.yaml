# Two coasts: AWS us-east-1 (Virginia), us-west-2 (Oregon); one TCP stream made 999-1032 Mbit/s.
name: us
regions: [us_east, us_west]
syncer_region: us_east
links:
  default: {jitter_ms: 1, loss: 0, tcp: bbr, window_mib: 24}
  us_east-us_west: {rtt_ms: 64, mbit_s: 1000}
assumed: [jitter_ms, loss]
source: "doitintl/intercloud-throughput, results_202202 (ping, iperf, Feb 2022)"
