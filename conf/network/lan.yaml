# Machines of one data centre. The proxy is one process: expect 1-3 Gbit/s of it, not 10.
name: lan
regions: [lan]
syncer_region: lan
links:
  lan-lan: {rtt_ms: 0.5, mbit_s: 10000}
assumed: [rtt_ms, up_mbit_s, down_mbit_s, jitter_ms, loss, window_mib]
source: "assumed: an ordinary 10 Gbit/s network"
