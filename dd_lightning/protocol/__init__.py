"""How learners and syncer work together: messages and times go in, actions come out.

No clock, socket, thread or Lightning in here, so that real runs, simulations and tests drive the
same objects. `README.md` beside this package has the rules.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
