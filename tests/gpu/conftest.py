import pytest

from tests.gpu.devices import Gpus


@pytest.fixture(scope="session")
def gpus(tmp_path_factory):
    """Emulated GPUs, or under `make test-gpu` real ones; skips in words where there are none."""
    found = Gpus(tmp_path_factory.mktemp("gpus"))
    yield found
    found.close()
