# A plan of one's own: chaos=plan 'chaos.faults=[{kind: kill, target: 1, at_step: 200},
# {kind: partition, target: 0, at_s: 20, seconds: 5}]' (the other choices of `chaos` show the kinds).
name: plan
