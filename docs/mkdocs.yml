# `make docs`. scripts/build_docs.py adds the folders, and the navigation from docs/README.md.
site_name: dd_lightning
theme: {name: readthedocs, navigation_depth: 2}
strict: true
validation: {anchors: warn, unrecognized_links: warn, omitted_files: warn}
markdown_extensions: [tables, toc, pymdownx.superfences]
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          options:
            show_root_heading: true
            show_root_full_path: false
            show_source: false
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            docstring_options: {warnings: false}
