# The manual as a site: `make docs`. The hook collects its pages and takes the menu from the README.
site_name: Decoupled DiLoCo
site_dir: artifacts/site
use_directory_urls: false
strict: true
hooks: [scripts/docs_site.py]
exclude_docs: "!.*" # the workflow is linked
not_in_nav: |
  /benchmarks/
  /k8s/
  /tests/
  /SECURITY.md

validation:
  links:
    absolute_links: warn
    anchors: warn
    not_found: warn
    unrecognized_links: warn

theme:
  name: material
  font: false
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}

markdown_extensions:
  - toc: {permalink: true}
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_options: {warn_missing_types: false, warn_unknown_params: false}
            filters: ["!^_"]
            inherited_members: true
            merge_init_into_class: true
            preload_modules: [decoupled_diloco]
            show_root_heading: true
            show_source: false
