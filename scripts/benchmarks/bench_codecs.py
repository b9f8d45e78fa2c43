"""CPU time to encode and to decode a large tensor by each quantized codec, as a ratio to `int4`.

python scripts/benchmarks/bench_codecs.py
"""

from __future__ import annotations

import time
from collections import defaultdict

import torch

from dd_lightning.algorithm.checks import CODECS, resolve
from dd_lightning.algorithm.sums import PIECE, Difference

ELEMENTS = 1 << 24
REPEATS = 15


def main() -> None:
    torch.set_num_threads(1)
    before, after, out = torch.randn(3, ELEMENTS)
    error = torch.zeros(ELEMENTS, dtype=torch.bfloat16)
    seconds: dict[str, list[tuple[float, float]]] = defaultdict(list)
    for name in ("int4", "int8", "int2", "int1") * REPEATS:
        codec = resolve("codec", name, CODECS)
        data = bytearray(codec.num_bytes(out.shape, out.dtype))
        opened = codec.open(data, out.shape, out.dtype)
        began = time.process_time()
        opened.write(Difference(before, after), error)
        encoded = time.process_time()
        for index, pair in enumerate(zip(before.split(PIECE), out.split(PIECE), strict=True)):
            opened.add(index, *pair)
        seconds[name].append((encoded - began, time.process_time() - encoded))
    medians = {name: torch.tensor(rows).median(0).values for name, rows in seconds.items()}
    for name, median_s in medians.items():
        encode, decode = median_s / medians["int4"]
        print(f"{name}: encoding takes {encode:.2f} of int4's time, decoding {decode:.2f}")


if __name__ == "__main__":
    main()
