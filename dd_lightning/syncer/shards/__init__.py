"""Several syncers that are one syncer: the first decides everything, the others store and merge.

`first.py` is the first syncer's side and `further.py` that of each other one. They exchange
`messages.py` over a `link.py`. `dd_lightning/README.md` has the rules.
"""
