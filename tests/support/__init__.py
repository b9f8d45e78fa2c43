"""What several tests share: simulated fleets, their judges, small models and real servers."""
