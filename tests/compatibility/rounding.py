"""How this torch rounds on this processor. Replays and digests agree only where that does."""

import zlib

import torch

# torch and its libraries read these as they are loaded
ONLY_AVX2 = {
    "ATEN_CPU_CAPABILITY": "avx2",
    "MKL_ENABLE_INSTRUCTIONS": "AVX2",
    "ONEDNN_MAX_CPU_ISA": "AVX2",
}


def rounding():
    x = torch.randn(256, 8, generator=torch.Generator().manual_seed(0))
    results = (x @ x.T).softmax(1), x.T @ x, x.erf(), x.cos(), x.sum(0), (x.T @ x).inverse()
    digest = zlib.crc32(b"".join(one.numpy().tobytes() for one in results))
    return f"{torch.__version__} {torch.backends.cpu.get_cpu_capability()} {digest}"
