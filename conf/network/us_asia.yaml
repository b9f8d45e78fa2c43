# Both sides of the Pacific: AWS us-west-2 (Oregon), ap-northeast-1 (Tokyo), us-east-1 (Virginia).
name: us_asia
regions: [us_west, ap_northeast, us_east]
syncer_region: us_west
links:
  default: {jitter_ms: 1, loss: 0, tcp: bbr, window_mib: 24}
  us_west-ap_northeast: {rtt_ms: 96, mbit_s: 523}
  us_east-ap_northeast: {rtt_ms: 143, mbit_s: 524}
  us_east-us_west: {rtt_ms: 67, mbit_s: 790}
assumed: [jitter_ms, loss, window_mib]
source: "DT-FM (Yuan et al. 2022), table of 45 AWS pairs in its scheduler's config"
