# Zensical's settings for `make docs`. scripts/build_docs.py adds the folders, and the navigation
# from docs/README.md.
site_name: dd_lightning
site_description: Decoupled DiLoCo for PyTorch Lightning
use_directory_urls: false  # so that links work without a server
theme:
  font: false  # the reader's own fonts, instead of Google's
  features: [content.code.copy, navigation.footer, search.highlight, toc.follow]
extra_css: [docs/site.css]
validation: {invalid_links: true, invalid_link_anchors: true}
markdown_extensions:
  - tables
  - toc: {permalink: true, toc_depth: 3}
  - pymdownx.highlight: {pygments_lang_class: true}
  - pymdownx.superfences
