# Four homes with a slow uplink each and a syncer in a cloud. No figure here was measured.
name: home
regions: [home_0, home_1, home_2, home_3, cloud]
syncer_region: cloud
learner_regions: [home_0, home_1, home_2, home_3]
links:
  default: {rtt_ms: 40, up_mbit_s: 20, down_mbit_s: 300, jitter_ms: 10, loss: 0.002, tcp: bbr}
  home_0-cloud: {}
  home_1-cloud: {}
  home_2-cloud: {}
  home_3-cloud: {}
assumed: [rtt_ms, up_mbit_s, down_mbit_s, jitter_ms, loss, tcp, window_mib]
source: "assumed: a consumer's cable or DSL line"
