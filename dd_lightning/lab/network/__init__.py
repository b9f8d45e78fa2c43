"""Networks between learners and syncer: profiles, how long bytes take on them, a proxy that delays
real connections accordingly.

Read `profiles`, then `link`, `flows` and `proxy`.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
