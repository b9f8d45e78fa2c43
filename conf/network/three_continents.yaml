# Three continents: AWS us-east-1 (Virginia), eu-west-1 (Ireland), ap-northeast-1 (Tokyo).
name: three_continents
regions: [us_east, eu_west, ap_northeast]
syncer_region: us_east
links:
  default: {jitter_ms: 1, loss: 0, tcp: bbr, window_mib: 24}
  us_east-eu_west: {rtt_ms: 67, mbit_s: 1050}
  us_east-ap_northeast: {rtt_ms: 143, mbit_s: 524}
  eu_west-ap_northeast: {rtt_ms: 199, mbit_s: 465}
assumed: [jitter_ms, loss, window_mib]
source: "DT-FM (Yuan et al. 2022), table of 45 AWS pairs in its scheduler's config"
