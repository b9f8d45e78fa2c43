"""Reports of runs and of studies: figures, tables, pages."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach(
    __name__,
    submod_attrs={
        "aim_view": ["aim_overview"],
        "measures": ["DEFAULT", "JOB", "StudyPlan", "StudyRun", "check_objective",
            "learner_accuracy", "objective_of"],
        "page": ["format_seconds", "report_run"],
        "series": ["SPANS"],
        "study": ["Group", "OVERRIDES", "read_study", "recorded_overrides"],
        "study_report": ["report_study"],
        "style": ["GREY", "LINES", "house_style", "new_figure", "save_figure"],
    },
)  # fmt: skip
