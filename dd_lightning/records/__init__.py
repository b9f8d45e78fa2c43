"""What a run leaves behind: its tape, and what is made from it (summary, loggers, live view)."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach(
    __name__,
    submod_attrs={
        "data_account": ["ACCOUNT", "Account", "read_account"],
        "live": ["plain_line", "render"],
        "loggers": ["LOGGER_KINDS", "RunLog", "STATES", "check_loggers", "close_logs", "open_logs"],
        "points": ["describe_fault"],
        "running_summary": ["RunningSummary"],
        "summary": ["BYTES_PER_PARAMETER", "FORMULA", "Lives", "RunReader", "Tokens",
            "compare_bytes", "format_bytes", "summarize", "times", "write_summary"],
        "tape": ["EVALUATIONS", "Event", "FIELDS", "FIGURES", "MOST_WAITING_BYTES", "Observer",
            "PAGE", "SCHEMA", "SUMMARY", "TAPE", "TapeError", "TapeWriter", "clean", "finite",
            "last_second", "read_evaluations",
            "read_events", "read_tape", "runs_in"],
        "utilization": ["write_mfu"],
    },
)  # fmt: skip
