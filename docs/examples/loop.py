"""Train a small regression model in a plain PyTorch loop.

dd-lightning run --learners 2 docs/examples/loop.py
"""

import torch

import dd_lightning

model = torch.nn.Sequential(torch.nn.Linear(8, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)

with dd_lightning.Learner(model, optimizer, max_steps=300) as learner:
    while not learner.done:
        x = torch.randn(32, 8)
        loss = torch.nn.functional.mse_loss(model(x), x.sin().sum(1, keepdim=True))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        learner.step(tokens=len(x), loss=loss)
learner.load_global()
