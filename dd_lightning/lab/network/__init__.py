"""Networks between learners and syncer: profiles, how long bytes take on them, a proxy that delays
real connections accordingly.

Read `profiles`, then `link`, `flows` and `proxy`.
"""
