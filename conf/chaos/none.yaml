# By default, no faults are injected.
name: none
