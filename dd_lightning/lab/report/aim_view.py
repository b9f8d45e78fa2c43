"""What Aim opens on: the few curves that tell how a run is doing, set through Aim's web API."""

from __future__ import annotations

import json
import urllib.request
from typing import Any

OVERVIEW = ("validation_loss", "train_loss", "goodput", "tokens_per_s")
BOOKMARK = "Loss and speed"
TIMEOUT_S = 60.0


def aim_overview(server: str) -> str:
    """Set up Aim's overview of the metrics in `OVERVIEW`, and return its URL.

    The charts are bookmarked, and pinned on every run's page. An existing bookmark of the same name
    and the user's own pins are kept.

    Args:
        server: the address of `aim up`, as `http://127.0.0.1:43800`.

    Raises:
        OSError: Aim does not answer, or refuses.
    """
    pinned = _call(server, "projects/pinned-sequences/")["sequences"]
    if all(one["name"] in OVERVIEW for one in pinned):
        contexts = _call(server, "projects/params/?sequence=metric&exclude_params=true")
        curves = [
            {"name": name, "context": context}
            for name in OVERVIEW
            for context in sorted(contexts.get("metric", {}).get(name, ()), key=str)
        ]
        _call(server, "projects/pinned-sequences/", {"sequences": curves})
    found = [one["app_id"] for one in _call(server, "dashboards/") if one["name"] == BOOKMARK]
    if not found:
        found = [_call(server, "apps/", {"type": "metrics", "state": _explorer()})["id"]]
        about = "Losses, goodput and the speed of each learner"
        _call(server, "dashboards/", {"name": BOOKMARK, "description": about, "app_id": found[0]})
    return f"{server}/metrics/{found[0]}"


def _explorer() -> dict[str, Any]:
    """Return the state of Aim's metrics explorer, with one chart for each metric.

    Colours distinguish runs, and dash patterns distinguish learners.
    """
    options = [
        {
            "label": name,
            "group": name,
            "type": "metrics",
            "key": name,
            "value": {"option_name": name, "context": None},  # None: every context
        }
        for name in OVERVIEW
    ]
    return {
        "select": {"options": options, "query": "", "advancedMode": False, "advancedQuery": ""},
        "grouping": {
            "chart": ["name"],
            "color": ["run.props.name"],
            "stroke": ["context.learner", "context.site"],
        },
        # Charts follow the order of the table, and by falling name the validation loss is first.
        "table": {
            "resizeMode": "hide",
            "sortFields": [
                {"group": "metric", "label": "metric.name", "value": "name", "order": "desc"},
                {"group": "run", "label": "run.name", "value": "run.props.name", "order": "asc"},
            ],
        },
        "chart": {"ignoreOutliers": False, "smoothing": {"isApplied": False}},
    }


def _call(server: str, path: str, body: Any = None) -> Any:
    """GET, or POST where there is a body."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(
        f"{server}/api/{path}", data, {"Content-Type": "application/json"}
    )
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))  # it is on this machine
    with direct.open(request, timeout=TIMEOUT_S) as answer:
        return json.load(answer)
