"""Makes the repository's root and its `scripts` importable: tests share `tests.tapes` and the like,
and the scripts' parts are tested by name, as `bench_overhead`."""

from __future__ import annotations

import gc
import multiprocessing
import os
import pickle
import signal
import sys
import tempfile
from pathlib import Path

import pytest
from hydra._internal.sources_registry import SourcesRegistry
from hydra.core.plugins import Plugins
from hypothesis import HealthCheck, settings

from tests import suites
from tests.integration.conftest import prepared_text, simulate, syncer  # noqa: F401 - for all folders
from tests.startup import quick_imports
from tests.support.loader_patches import shared_by_threads

quick_imports.install()
os.environ["PYTHONPATH"] = quick_imports.python_path()
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # as a shell starts a job in the background
    signal.signal(signal.SIGINT, signal.default_int_handler)
# From Python 3.14 on, a loader's workers come from a fork server. Each would import these anew.
multiprocessing.set_forkserver_preload(["pytest", "lightning.pytorch"])
for folder in ("benchmarks", "studies", ""):
    sys.path.append(str(Path(__file__).parents[1] / "scripts" / folder))
STATE = tempfile.TemporaryDirectory(prefix="dd-tests-")  # for the user's key, instead of the home
os.environ["XDG_STATE_HOME"] = STATE.name
os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # Ray stays on loopback; read at its import
# By default Hypothesis fails an example that takes 200 ms, which depends on the machine's load.
UNTIMED = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
if os.environ.get("TEST_SEED"):  # On a CI server, Hypothesis would ignore the seed.
    UNTIMED = settings(UNTIMED, derandomize=False)
settings.register_profile("untimed", UNTIMED)
settings.register_profile("quick", UNTIMED, max_examples=20)  # `make test`, for what is expensive
settings.load_profile("untimed")


@pytest.fixture(autouse=True)
def _same_sigterm_handler():
    """Ray never removes its handler, which a later test's learner would take for the user's."""
    before = signal.getsignal(signal.SIGTERM)
    yield
    if signal.getsignal(signal.SIGTERM) is not before:
        signal.signal(signal.SIGTERM, before)


@pytest.fixture(autouse=True)
def _same_umask():
    """A launch in this process that is interrupted leaves its umask behind."""
    os.umask(before := os.umask(0o077))
    yield
    os.umask(before)


@pytest.fixture(autouse=True)
def _new_script():
    """Each test is a script that has not trained, or asked for its data slot yet."""
    if refits := sys.modules.get("dd_lightning.learner.checks.refits"):
        refits.BROKEN_OFF.trainings.clear()
    if slots := sys.modules.get("dd_lightning.learner.data.slots"):
        slots._KNOWN.clear()
        slots._PROMISED.clear()


@pytest.fixture(autouse=True, scope="session")
def _trainers_in_threads():
    if connector := sys.modules.get("lightning.pytorch.trainer.connectors.data_connector"):
        connector._replace_dunder_methods = shared_by_threads(connector._replace_dunder_methods)


def pytest_addoption(parser) -> None:
    parser.addoption("--suite", choices=suites.SUITES, help="only this suite; see tests/suites.py")


def pytest_ignore_collect(collection_path, config) -> bool | None:
    if config.getoption("suite") == "short" and collection_path.suffix == ".py":
        return suites.has_no_short_test(collection_path) or None
    return None


def pytest_collection_modifyitems(config, items) -> None:
    if suite := config.getoption("suite"):
        config.hook.pytest_deselected(items=[one for one in items if suites.suite_of(one) != suite])
        items[:] = [one for one in items if suites.suite_of(one) == suite]


def pytest_runtest_setup(item) -> None:
    if item.get_closest_marker("aim") and sys.version_info >= (3, 13):
        pytest.skip("Aim has no build for this Python; make test-aim runs this test")


def pytest_configure() -> None:
    """Parse each packaged YAML file once: tests compose hundreds of configurations from them."""
    Plugins.instance()  # registers the sources
    packaged = SourcesRegistry.instance().resolve("pkg")
    load, parsed = packaged.load_config, {}

    def load_once(source, config_path):
        key = (source.provider, source.path, config_path)
        if key not in parsed:
            parsed[key] = pickle.dumps(load(source, config_path))
        return pickle.loads(parsed[key])  # a copy, since Hydra changes it

    packaged.load_config = load_once


def pytest_collection_finish() -> None:
    """The garbage collector need not look through all that was imported, again and again."""
    gc.freeze()
