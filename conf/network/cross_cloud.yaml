# Two clouds, asymmetric paths: AWS us-east-1 and eu-west-1, GCP us-central1 with the syncer.
name: cross_cloud
regions: [aws_us_east, aws_eu_west, gcp_us_central]
syncer_region: gcp_us_central
links:   # up is from the first to the second
  default: {jitter_ms: 1, loss: 0, tcp: bbr, window_mib: 24}
  aws_us_east-gcp_us_central: {rtt_ms: 28.5, up_mbit_s: 7908, down_mbit_s: 2720}
  gcp_us_central-aws_eu_west: {rtt_ms: 105, up_mbit_s: 679, down_mbit_s: 2202}
  aws_us_east-aws_eu_west: {rtt_ms: 66, mbit_s: 1050}
assumed: [jitter_ms, loss]
source: "doitintl/intercloud-throughput, results_202202 (ping, iperf, Feb 2022)"
