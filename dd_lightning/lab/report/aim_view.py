"""Sets up the charts on which `dd-lightning dashboard` opens, through Aim's web API."""

from __future__ import annotations

import json
import urllib.request
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dd_lightning.checksums import read_json
from dd_lightning.errors import SettingError
from dd_lightning.lab.report.code_versions import CODE
from dd_lightning.lab.report.grouping import Grouping
from dd_lightning.lab.report.measures import StudyRun
from dd_lightning.lab.report.stored_settings import given_values, is_condition, swept_names
from dd_lightning.records.loggers import STATES, SWEEP
from dd_lightning.records.points import BYTES_AXIS, SECONDS_AXIS, TRAIN, VALIDATION
from dd_lightning.records.quality import own_metric, validation_set_of
from dd_lightning.records.tape import runs_in
from dd_lightning.settings.nested import flatten, is_below
from dd_lightning.settings.yaml_files import read_stored
from dd_lightning.syncer.opening import open_run

VALIDATION_LOSS = "validation_loss"
TRAIN_LOSS = "train_loss"
OVERVIEW = (VALIDATION_LOSS, TRAIN_LOSS, "goodput", "tokens_per_s")
MOST_LOGGED = 4  # charts of what the training step logs
BOOKMARK = "Loss and speed"
AXES = {"steps": None, "time": SECONDS_AXIS, "bytes": BYTES_AXIS}  # each has a bookmark
PINNED = "projects/pinned-sequences/"
TIMEOUT_S = 60.0
CHOICES = "logger.aim.choices"  # Aim has them as the parameter `choices`
STANDARD_DEVIATION = 2  # as Aim's pages number the areas around a line
MEAN = 0  # as they number the ways to aggregate lines


@dataclass(frozen=True)
class Shown:
    """The runs that Aim opens on.

    Attributes:
        hashes: Aim's names of the runs.
        repo: the folder that holds their repository.
        conditions, settings: keys of the configuration that tell charts and colours apart.
        sweep: the query for the sweep's later runs, if those are shown too.
        axis: the horizontal axis of the first page, one of `AXES`.
    """

    title: str
    hashes: Sequence[str]
    repo: str = "."
    conditions: Sequence[str] = ()
    settings: Sequence[str] = ()
    sweep: str | None = None
    axis: str = "steps"


def with_choices(
    values: dict[str, Any], choices: Mapping[str, Any], code: Mapping[str, str]
) -> dict[str, Any]:
    """Tell a run's Aim logger the choices of Hydra's groups, and the version of the user's code.

    A choice such as `algorithm=mine` is the user's name for a method, and no setting holds it.
    """
    aim = (values["logger"] or {}).get("aim")
    if not isinstance(aim, dict) or "_target_" in aim:
        return values
    named = {group: name for group, name in choices.items() if name and group.isidentifier()}
    named[CODE] = f"{zlib.crc32(json.dumps(code).encode()):08x}"
    return {**values, "logger": {**values["logger"], "aim": {**aim, "choices": named}}}


def shown_of(folder: Path) -> Shown:
    """Return the runs of a sweep's folder, or the run of a run's folder. Raises SettingError."""
    runs, states = _logged_runs(folder)
    if not runs:
        raise SettingError(f"no run in {folder} was logged to Aim; launch with 'logger=[csv,aim]'.")
    grouping = Grouping(runs)
    configs = [flatten(run.config) for run in runs]
    conditions: list[str] = []
    settings: list[str] = []
    for name in grouping.swept:
        values = [repr(grouping.value(run, name)) for run in runs]
        (conditions if is_condition(name) else settings).extend(_keys_for(name, values, configs))
    record = folder / "multirun.yaml"
    sweep = None
    if record.is_file() and SWEEP in states[-1]:
        began_s = int(record.stat().st_mtime)  # Aim may still have a deleted sweep of this folder
        sweep = f"run.{SWEEP} == {json.dumps(states[-1][SWEEP])} and run.creation_time > {began_s}"
        # The record also names the settings whose other values are still to come.
        planned = swept_names(read_stored(record)["hydra"])
        for name in sorted({*planned} - {*grouping.swept, "seed"}):
            keys = [key for key in _naming_keys(name) if key in configs[-1]]
            (conditions if is_condition(name) else settings).extend(keys[:1])
            if not keys:  # Later runs are not shown, as they would be averaged with unlike ones.
                sweep = None
    # A slower network changes no step of the baseline. It shows only in the time.
    axis = "time" if any(is_below(name, ["network"]) for name in grouping.swept) else "steps"
    if not settings:  # only conditions were swept, so they are what is compared
        conditions, settings = [], conditions
    repo = _find_repo(runs[-1].folder, states[-1], configs[-1])
    hashes = [state["key"] for state in states]
    return Shown(str(folder), hashes, str(repo), conditions, settings, sweep, axis)


def _logged_runs(folder: Path) -> tuple[list[StudyRun], list[dict[str, Any]]]:
    """Return the folder's runs that were logged to Aim, and the state of each one's logger."""
    from dd_lightning.lab.report.study import recorded_overrides  # imports pandas

    runs = []
    states = []
    for run in runs_in(folder):
        state_file = run / STATES / "aim.json"
        if not state_file.is_file():
            continue
        states.append(read_json(state_file, dict, "Delete it to leave that run out."))
        config = open_run(run).settings
        overrides = given_values(recorded_overrides(run) or ())
        summary = {"seed": config.get("seed")}
        runs.append(StudyRun(summary, config=config, given=overrides, folder=run))
    return runs, states


def _find_repo(run: Path, state: Mapping[str, Any], config: Mapping[str, Any]) -> Path:
    """Return the folder with a run's Aim repository. The run may have been moved since."""
    run = run.resolve()
    named = Path(config.get("logger.aim.repo", "."))
    places = (run / state.get("repo", ""), named, *(parent / named for parent in run.parents))
    return next((place.resolve() for place in places if (place / ".aim").is_dir()), named)


def _naming_keys(name: str) -> tuple[str, ...]:
    return name, f"{CHOICES}.{name}", f"{name}.name", f"{name}.preset"


def _parameter(key: str) -> str:
    """Return the name that Aim's pages have for a key of the configuration."""
    if key.startswith(CHOICES):
        return f"run.params.choices{key.removeprefix(CHOICES)}"
    return f"run.params.config.{key}"


def _keys_for(name: str, values: Sequence[str], configs: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return keys of the runs' configurations that change with a swept setting, and only with it.

    A choice of a Hydra group, such as `network=lan`, is no key itself.
    """
    if name == CODE:
        return [f"{CHOICES}.{CODE}"]
    keys: list[str] = []
    num_groups = 1  # that `keys` tell apart
    num_values = len(set(values))
    for key in (*_naming_keys(name), *(key for config in configs for key in config)):
        groups = [repr([config.get(each) for each in (*keys, key)]) for config in configs]
        tells_more_apart = len(set(groups)) > num_groups
        keeps_equal_values_together = len(set(zip(values, groups, strict=True))) == num_values
        if tells_more_apart and keeps_equal_values_together:
            keys.append(key)
            num_groups = len(set(groups))
        if num_groups == num_values:
            break
    return keys


def aim_pages(server: str, shown: Shown | None = None) -> dict[str, str]:
    """Set up a page of charts for each of `AXES`, and return their URLs, the one to open first.

    The pages are bookmarked. The metrics in `OVERVIEW` are also pinned on every run's page, unless
    the user has pinned others.

    Args:
        server: the address of `aim up`, as `http://127.0.0.1:43800`.

    Raises:
        OSError: Aim does not answer, or refuses.
    """
    contexts = _call(server, "projects/params/?sequence=metric&exclude_params=true")
    if all(sequence["name"] in OVERVIEW for sequence in _call(server, PINNED)["sequences"]):
        curves = [
            {"name": name, "context": context}
            for name in OVERVIEW
            for context in sorted(contexts.get("metric", {}).get(name, ()), key=str)
        ]
        _call(server, PINNED, {"sequences": curves})
    shown = shown or _newest(server)
    curves = []
    for key in shown.hashes[:1]:
        curves = _call(server, f"runs/{key}/info/?sequence=metric")["traces"]["metric"]
    validated = [curve["name"] for curve in curves if curve["context"] == VALIDATION]
    pages = {}
    for axis in dict.fromkeys((shown.axis, *AXES)):
        if AXES[axis] is None:
            state = _explorer(shown, _metrics(curves, shown))
            pages[axis] = _bookmark(server, f"{BOOKMARK}: {shown.title}", state)
        elif AXES[axis] in validated:  # A run may have no such curve.
            state = _explorer(shown, [*_of_validation(validated), VALIDATION_LOSS])
            state["chart"]["alignmentConfig"] = {"type": "custom", "metric": AXES[axis]}
            pages[axis] = _bookmark(server, f"Loss by {axis}: {shown.title}", state)
    return pages


def _bookmark(server: str, name: str, state: Mapping[str, Any]) -> str:
    """Store a state of the metrics explorer under a name, and return its URL."""
    app = {"type": "metrics", "state": state}
    for dashboard in _call(server, "dashboards/"):
        if dashboard["name"] == name:  # the sweep may have grown
            _call(server, f"apps/{dashboard['app_id']}/", app, "PUT")
            return f"{server}/metrics/{dashboard['app_id']}"
    app_id = _call(server, "apps/", app)["id"]
    _call(server, "dashboards/", {"name": name, "description": "", "app_id": app_id})
    return f"{server}/metrics/{app_id}"


def _newest(server: str) -> Shown:
    lists = (
        _call(server, f"experiments/{experiment['id']}/runs/")
        for experiment in _call(server, "experiments/")
    )
    runs = [run for listing in lists for run in listing["runs"] if not run["archived"]]
    runs.sort(key=lambda run: run["creation_time"])
    return Shown("the newest run", [run["run_id"] for run in runs[-1:]])


def _of_validation(names: Sequence[str]) -> list[str]:
    """Choose, among the curves of the validation, the task's own metric and each set's loss."""
    task_metric = own_metric(name for name in names if name not in AXES.values())
    sets = sorted(filter(validation_set_of, names))[:MOST_LOGGED]
    return [task_metric, *sets] if task_metric else sets


def _metrics(curves: Sequence[Mapping[str, Any]], shown: Shown) -> list[str]:
    """Return the curves that are drawn against steps, of those that a run has."""
    names = [curve["name"] for curve in curves if curve["context"] == VALIDATION]
    of_training = {curve["name"] for curve in curves if TRAIN.items() <= curve["context"].items()}
    of_merges = [curve["name"] for curve in curves if curve["context"] == {"subset": "merge"}]
    logged = sorted(of_merges) + sorted(of_training)
    of_validation = _of_validation(names)
    if shown.sweep or len(shown.hashes) > 1:
        return [*(of_validation or [TRAIN_LOSS]), VALIDATION_LOSS]
    return list(dict.fromkeys([*of_validation, *OVERVIEW, *logged[:MOST_LOGGED]]))


def _explorer(shown: Shown, metrics: Sequence[str]) -> dict[str, Any]:
    """Return the state of Aim's metrics explorer, with a chart for each metric and condition.

    In a sweep, a colour is a setting, with the mean and standard deviation of its seeds. In one
    run, a colour is a learner.
    """
    options = [
        {
            "label": name,
            "group": name,
            "type": "metrics",
            "key": name,
            "value": {"option_name": name, "context": None},  # None: every context
        }
        for name in metrics
    ]
    is_sweep = len(shown.hashes) > 1
    query = f"run.hash in {json.dumps(list(shown.hashes))}"
    if shown.sweep:
        is_sweep = True
        query = f"{query} or ({shown.sweep})"
    conditions, settings = (
        [_parameter(key) for key in keys] for keys in (shown.conditions, shown.settings)
    )
    methods = {"area": STANDARD_DEVIATION, "line": MEAN}
    return {
        "select": {"options": options, "query": query, "advancedMode": False, "advancedQuery": ""},
        "grouping": {
            "chart": [*conditions, "name"],
            "color": settings if is_sweep else ["context.learner", "context.site"],
            "stroke": [],
        },
        # Charts follow the order of the table, and by falling name the validation loss is early.
        "table": {
            "resizeMode": "hide",
            "sortFields": [
                {"group": "metric", "label": "metric.name", "value": "name", "order": "desc"},
                {"group": "run", "label": "run.name", "value": "run.props.name", "order": "asc"},
            ],
        },
        "chart": {
            "ignoreOutliers": False,
            "smoothing": {"isApplied": False},
            "aggregationConfig": {"methods": methods, "isApplied": is_sweep, "isEnabled": True},
        },
    }


def _call(server: str, path: str, body: Any = None, method: str | None = None) -> Any:
    """By default GET, or POST where there is a body."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(
        f"{server}/api/{path}", data, {"Content-Type": "application/json"}, method=method
    )
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))  # it is on this machine
    with direct.open(request, timeout=TIMEOUT_S) as answer:
        return json.load(answer)
