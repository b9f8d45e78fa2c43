# Eight AWS regions, every pair measured: Virginia, Ohio, Oregon, Ireland, Frankfurt, Tokyo,
# Singapore, Sydney (in this order).
name: eight_regions
regions: [us_east, us_east2, us_west, eu_west, eu_central, ap_northeast, ap_southeast, ap_sydney]
syncer_region: us_east
links:
  default: {jitter_ms: 1, loss: 0, tcp: bbr, window_mib: 24}
  us_east-us_east2: {rtt_ms: 11, mbit_s: 1120}
  us_east-us_west: {rtt_ms: 67, mbit_s: 790}
  us_east-eu_west: {rtt_ms: 67, mbit_s: 1050}
  us_east-eu_central: {rtt_ms: 90, mbit_s: 1020}
  us_east-ap_northeast: {rtt_ms: 143, mbit_s: 524}
  us_east-ap_southeast: {rtt_ms: 230, mbit_s: 364}
  us_east-ap_sydney: {rtt_ms: 197, mbit_s: 383}
  us_east2-us_west: {rtt_ms: 49, mbit_s: 1100}
  us_east2-eu_west: {rtt_ms: 77, mbit_s: 1140}
  us_east2-eu_central: {rtt_ms: 99, mbit_s: 799}
  us_east2-ap_northeast: {rtt_ms: 130, mbit_s: 694}
  us_east2-ap_southeast: {rtt_ms: 197, mbit_s: 452}
  us_east2-ap_sydney: {rtt_ms: 185, mbit_s: 484}
  us_west-eu_west: {rtt_ms: 124, mbit_s: 482}
  us_west-eu_central: {rtt_ms: 143, mbit_s: 404}
  us_west-ap_northeast: {rtt_ms: 96, mbit_s: 523}
  us_west-ap_southeast: {rtt_ms: 163, mbit_s: 341}
  us_west-ap_sydney: {rtt_ms: 139, mbit_s: 360}
  eu_west-eu_central: {rtt_ms: 24, mbit_s: 1080}
  eu_west-ap_northeast: {rtt_ms: 199, mbit_s: 465}
  eu_west-ap_southeast: {rtt_ms: 179, mbit_s: 492}
  eu_west-ap_sydney: {rtt_ms: 254, mbit_s: 344}
  eu_central-ap_northeast: {rtt_ms: 223, mbit_s: 360}
  eu_central-ap_southeast: {rtt_ms: 155, mbit_s: 535}
  eu_central-ap_sydney: {rtt_ms: 265, mbit_s: 328}
  ap_northeast-ap_southeast: {rtt_ms: 73, mbit_s: 1010}
  ap_northeast-ap_sydney: {rtt_ms: 100, mbit_s: 761}
  ap_southeast-ap_sydney: {rtt_ms: 92, mbit_s: 816}
assumed: [jitter_ms, loss, window_mib]
source: "DT-FM (Yuan et al. 2022), table of 45 AWS pairs in its scheduler's config"
