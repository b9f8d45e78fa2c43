"""Which samples a learner trains on, and in which order."""
