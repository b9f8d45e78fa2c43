# Every learner is a group of processes with a whole model each (DistributedDataParallel).
name: ddp
devices: ${oc.decode:'2'}  # An interpolation, so that a number is known to be the user's.
