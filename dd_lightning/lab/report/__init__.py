"""Reports of runs and of studies: figures, tables, pages."""
