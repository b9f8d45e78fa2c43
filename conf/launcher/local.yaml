# The default launcher starts the syncer, the learners and the evaluator on this machine.
name: local
