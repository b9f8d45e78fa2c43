"""Models with the shapes of Llama 3, on the meta device."""

import torch
from torch import nn

VOCABULARY = 128_256
SIZES = {  # width, width of keys and values, width of the MLP, blocks
    "1B": (2048, 512, 8192, 16),
    "8B": (4096, 1024, 14_336, 32),
    "70B": (8192, 1024, 28_672, 80),
}


def llama(name):
    width, narrow, wide, blocks = SIZES[name]
    attention = [(width, width), (narrow, width), (narrow, width), (width, width)]
    shapes = [*attention, (wide, width), (wide, width), (width, wide), (width,), (width,)]
    with torch.device("meta"):
        model = nn.Module()
        model.embed = nn.Embedding(VOCABULARY, width)
        model.blocks = nn.ModuleList(
            nn.ParameterList(map(torch.empty, shapes)) for _ in range(blocks)
        )
        model.norm = nn.RMSNorm(width)
        if name != "1B":  # whose head is its embedding
            model.head = nn.Linear(width, VOCABULARY, bias=False)
    return model
