"""`conftest.py` puts this folder on PYTHONPATH, so every Python that a test starts runs this."""

import quick_imports

quick_imports.install()
