# The manual as a site: mkdocs serve -f docs/site/mkdocs.yml
site_name: crdtmem
site_description: Multi-region replicated memory for AI agents
docs_dir: ..
site_dir: ../../build/site
exclude_docs: /site/
hooks:
  - hooks.py

theme:
  name: material
  font: false # The site loads nothing from other hosts.
  icon:
    logo: material/graph-outline
  features: [content.code.copy, navigation.footer, navigation.tabs, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

# With --strict, a page that `nav` omits and a link that leads nowhere fail the build.
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - attr_list
  - mkdocs-click
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      # The same anchors as on GitHub, so that a link works in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [../..]
          options:
            docstring_style: null
            extensions: [griffe_inherited_docstrings]
            inherited_members: true
            members_order: source
            separate_signature: true
            show_bases: false
            show_if_no_docstring: true
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            show_symbol_type_toc: true
            signature_crossrefs: true

# hooks.py adds index.md, changelog.md, desk.md, deploy/ and reference/ while the site is built.
nav:
  - Begin:
      - Overview: index.md
      - tutorial.md
      - install.md
      - concepts.md
      - hosts.md
      - guarantees.md
      - test-your-application.md
      - contents.md
  - Agent memory:
      - learning.md
      - teams.md
      - facts.md
      - recall.md
      - verdicts.md
      - users.md
      - past.md
      - subjects.md
      - import.md
  - Shared state:
      - state.md
      - datatypes.md
      - select.md
      - budgets.md
      - tasks.md
      - streams.md
      - views.md
      - audit.md
  - Integrations:
      - frameworks.md
      - two-regions.md
      - langgraph.md
      - claude.md
      - mcp.md
      - mem0.md
      - typescript.md
      - folder.md
      - sessions.md
      - bridges.md
      - postgres.md
      - redis.md
      - kafka-bridge.md
      - kafka-clients.md
  - Operation:
      - operation.md
      - plan.md
      - networks.md
      - memory-use.md
      - recovery.md
      - console.md
      - access.md
      - scale.md
      - upgrade.md
      - deploy/index.md
      - deploy/runbook.md
  - Reference:
      - reference.md
      - Python:
          - reference/memory.md
          - reference/values.md
          - reference/facts.md
          - reference/files.md
          - reference/streams.md
          - reference/tasks.md
          - reference/history.md
          - reference/errors.md
          - reference/synchronous.md
          - reference/adapters.md
          - reference/testing.md
      - reference/cli.md
      - http.md
      - errors.md
      - settings.md
      - Formats:
          - formats.md
          - formats/deltas.md
          - formats/store.md
          - formats/records.md
          - formats/replication.md
          - formats/mesh.md
      - changelog.md
  - Design:
      - architecture.md
      - benchmarks.md
      - contributing.md
      - desk.md
