"""The tensors of a learner's model: where they are, and what becomes of those that change."""
