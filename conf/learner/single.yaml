# Every learner is one process on one device.
name: single
devices: ${oc.decode:'1'}  # An interpolation, so that a number is known to be the user's.
