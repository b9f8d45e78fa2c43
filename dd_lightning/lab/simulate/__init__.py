"""What a run does or would do, without running it for real.

`run` plays a whole experiment in virtual time and one process, `data_parallel` its baseline.
`replay` plays a run from its tape, and `what_if` the same with other settings. `estimate` and
`goodput` train nothing.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach(
    __name__,
    submod_attrs={
        "data_parallel": ["DataParallelRun", "DataParallelStep", "JobData", "Member"],
        "data_parallel_time": ["chunks", "Course", "FaultTimes", "JobLost", "Ring"],
        "estimate": ["DEFAULT_MEMORY_BYTES", "Estimate", "estimate_run", "HEADER_BYTES_DOWN",
            "HEADER_BYTES_UP", "REPORT_BYTES", "slow_start_s", "USUAL_TENSORS"],
        "goodput": ["ExponentiatedWeibull", "FailureTrace", "FleetParameters", "FleetRow",
            "LearnerTime", "RoundRules", "simulate_elastic", "simulate_fleet", "simulate_rigid",
            "simulate_rounds", "uptime", "YEAR_S"],
        "goodput_paper": ["CHIPS", "data_parallel_slowdown", "errors", "heterogeneous",
            "other_results", "PAPER", "paper_rows", "paper_value", "read_capacity", "wall_time"],
        "learner": ["record_step", "VirtualLearner"],
        "merge_time": ["measure_merge_s"],
        "network": ["CHANNEL_ROUND_TRIPS", "ROLES", "Session", "ShapedFlow", "VirtualNetwork",
            "VirtualSyncerChannel"],
        "processes": ["VirtualChildren", "VirtualDisk", "VirtualProcess"],
        "replay": ["Replay"],
        "replay_script": ["CannotReplay", "MergeStep", "Script"],
        "run": ["SimulatedRun"],
        "time": ["Actor", "BOUNDARIES_LAST", "MESSAGES_FIRST", "RandomState", "SYNCER_NEXT",
            "VirtualTime"],
        "what_if": ["MERGE", "OUTER", "QUORUM", "read_outer", "read_set", "run_what_if",
            "what_if_settings", "with_quorum"],
    },
)  # fmt: skip
