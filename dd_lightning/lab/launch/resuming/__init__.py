"""Decides what may change when a run goes on, and brings a run to another machine."""
