"""The link model's rate, beside what the real channel carries over the kernel's TCP."""

import pytest

from dd_lightning.experiment.settings.network import WanProfile
from dd_lightning.lab.network.link import LinkModel
from dd_lightning.transport import tcp
from dd_lightning.transport.frames import PIECES
from tests.netns.namespaces import Shape, joined_namespaces, unavailable
from tests.netns.test_uploads_fill_the_link import own_bit_s

pytestmark = [
    pytest.mark.slow,
    pytest.mark.integration,
    pytest.mark.netns,
    pytest.mark.skipif(bool(unavailable()), reason=unavailable()),
]
MBIT_S = 60  # the emulated link needs little processor time for it
PAYLOAD_BYTES = 64 << 20
WARM_S = 15.0  # over a long path, CUBIC takes so long to shed the window of its slow start
FACTOR = 1.5


def modelled_bit_s(rtt_ms, loss, congestion):
    """Return the rate of payloads that follow each other, without their headers."""
    link = {"rtt_ms": rtt_ms, "mbit_s": MBIT_S, "loss": loss, "tcp": congestion}
    network = {"name": "test", "regions": ["a", "b"], "syncer_region": "b", "links": {"a-b": link}}
    path = LinkModel(WanProfile.from_config(network | {"connections": len(PIECES)})).path("a", "up")
    path.expect(PAYLOAD_BYTES)
    first_s, *_, last_s = (path.send(0.0, PAYLOAD_BYTES) for _ in range(11))
    return 8 * 10 * PAYLOAD_BYTES / (last_s - first_s)


@pytest.mark.parametrize("congestion", ["bbr", "cubic"])
@pytest.mark.parametrize("loss", [0.0, 0.001, 0.01])
@pytest.mark.parametrize("rtt_ms", [40, 180])
def test_the_model_is_within_a_factor_of_the_kernel(rtt_ms, loss, congestion, monkeypatch):
    monkeypatch.setattr(tcp, "BBR", congestion.encode())  # what the channel asks the kernel for
    shape = Shape(rate_bit_s=1e6 * MBIT_S, delay_s=rtt_ms / 2e3, loss=loss)
    with joined_namespaces(shape) as link:
        measured, _ = own_bit_s(link, least_uploads=0, warm_s=WARM_S)
    modelled = modelled_bit_s(rtt_ms, loss, congestion)
    print(f"{rtt_ms} ms, loss {loss}, {congestion}: {measured / 1e6:.1f} Mbit/s, ", end="")
    print(f"{measured / modelled:.2f} times the model's")
    assert 1 / FACTOR <= measured / modelled <= FACTOR
