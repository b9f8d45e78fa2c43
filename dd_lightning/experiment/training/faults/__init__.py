"""Carries out the faults that happen in a learner's own process. `lab/chaos` has the others."""
