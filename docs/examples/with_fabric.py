"""Train a small regression model with Lightning Fabric.

dd-lightning run --learners 2 docs/examples/with_fabric.py
"""

import lightning as L
import torch

fabric = L.Fabric(strategy="decoupled_diloco", devices=1)
model = torch.nn.Sequential(torch.nn.Linear(8, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))
model, optimizer = fabric.setup(model, torch.optim.AdamW(model.parameters(), lr=1e-3))
loader = torch.utils.data.DataLoader(torch.randn(9600, 8), batch_size=32, shuffle=True)
for x in fabric.setup_dataloaders(loader):
    fabric.backward(torch.nn.functional.mse_loss(model(x), x.sin().sum(1, keepdim=True)))
    optimizer.step()
    optimizer.zero_grad()
