"""Runs a whole experiment: starts its processes, watches them, ends them.

`settings` checks the configuration, `run` plays a run, `starter` starts its processes,
`supervision` restarts them, `finish` writes what happened. `learner` and `evaluator` are the main
programs of two of the processes. On a cluster an engine starts and restarts them: `cluster` says
how such a run goes, `slurm` and `ray_tasks` tell the engine, and `head` is the syncer's job.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach(
    __name__,
    submod_attrs={
        "callbacks": ["AddCallbacks", "StepFloor", "StepLog"],
        "cluster": ["engine_of", "RUNNING", "submit_run", "watch_run"],
        "command_line": ["check_command_line", "check_run_folder", "quoted_twice"],
        "devices": ["deal_gpus", "devices_of"],
        "engine": ["NoAnswer", "RunProcesses"],
        "evaluator": ["Evaluator", "INITIAL", "newest_evaluated"],
        "extension": ["changes_in", "store_changes"],
        "finish": ["finish_run"],
        "forks": ["ForkServer", "PYTHON"],
        "learner": ["CHECKPOINTS", "Checkpoints", "DataSlot", "inner_of", "number_of", "train",
            "wanted_slot"],
        "processes": ["Child", "end_all", "Interrupt", "leave_at_once", "SCRUBBED",
            "scrubbed_environment"],
        "run": ["ChaosTargets", "END_STAGE_S", "Outcome", "Run", "run_locally"],
        "settings": ["check_settings", "check_trainer", "DataParallel", "Experiment",
            "is_data_parallel", "learner_values", "name_aim_experiment", "parse_listen", "Settings",
            "trainer_parameters", "TrainerArguments"],
        "simulated": ["JOIN", "JoinLeaveSchedule", "Move", "read_steps", "Step", "StepTimes"],
        "slurm": ["Slurm"],
        "starter": ["ChildFailed", "close_fork_server", "CONFIG", "EARLY", "ProcessStarter",
            "proxy_host", "write_configs"],
        "supervision": ["CRASH_LOOP", "DONE", "FINISHED_CODE", "FOLLOWED_LINES", "GIVE_UP",
            "KILLED_CODE", "learner_role", "LEFT", "LEFT_CODE", "MOST_BACK_OFF_S", "RESTART",
            "SupervisedProcesses", "Supervisor", "SYNCER"],
        "sweep": ["find_or_take", "fingerprint", "leftovers", "own_folder", "put_aside", "read_run",
            "take", "without_effect"],
        "task": ["build_data", "build_module", "check_task", "load_trained", "prepare_task",
            "takes_slots", "untrained", "VALIDATION_LOSS", "validation_trainer"],
        "view": ["open_view", "result_lines", "TableView", "View"],
    },
)  # fmt: skip
