# `text` with a mixture of experts: 4 MLPs a block (468k parameters), of which a token passes 2, at
# the cost of the dense GPT's one. The router balances its load within each learner.
defaults:
  - text
  - _self_

name: text_moe  # The name of the task in reports.

module:
  _target_: dd_lightning.tasks.text.MoEModule
  moe:
    experts: 4
    top_k: 2  # Each token passes through this many experts.
    expansion: 2  # An expert's hidden size, as a multiple of the model's width.
    balance: 0.01  # The coefficient of the load-balancing loss.
