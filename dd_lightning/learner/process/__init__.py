"""What a learner's process needs of its machine, and how it ends on SIGTERM or Ctrl-C."""
