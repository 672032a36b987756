# The documentation as a site: `make docs`. Pages are written to be read in a checkout too, so the arrangement stands here
# and not in folders. docs/site/hooks.py adds what is made from the code, or lies elsewhere in the checkout.
site_name: multiraft
site_description: A multi-Raft library for Python
docs_dir: docs
site_dir: build/site
exclude_docs: site/
hooks: [docs/site/hooks.py]
watch: [README.md, multiraft]

theme:
  name: material
  font: false  # those of the system: the site asks no other host for anything
  features: [content.code.copy, navigation.footer, navigation.indexes, navigation.tabs, navigation.top, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: {icon: material/weather-sunny, name: Light}

extra_css: [wide.css]
extra:
  generator: false
  polyfills: [iframe-worker.js]

plugins:
  - search
  - offline
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_options: {warnings: false}  # sections may refer to others: "As `propose`"
            docstring_section_style: list
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            inherited_members: true
            show_bases: false
            show_if_no_docstring: false
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true

markdown_extensions:
  - admonition
  - attr_list
  - pymdownx.highlight
  - pymdownx.superfences
  - pymdownx.tabbed: {alternate_style: true}
  - toc: {permalink: true, toc_depth: 3}

validation:
  links: {anchors: warn, not_found: warn, absolute_links: warn, unrecognized_links: warn}
  nav: {omitted_files: warn}

nav:
  - Home: index.md
  - Tutorial: tutorial.md
  - State machine tutorial: tutorial-state-machine.md
  - SQL per tenant: sql.md
  - Write a storage engine: storage-engine.md
  - How-to guides:
      - Build on the database: ranges.md
      - asyncio, threads and clients: clients.md
      - Change feeds: feeds.md
      - Test your application: testing-applications.md
      - Deploy: deploy.md
      - Security: security.md
      - Operate: operations.md
      - Upgrade: upgrading.md
      - Back up and restore: backup.md
      - Recover: recovery.md
      - Load testing: load-testing.md
      - The key-value store over HTTP: key-value-store.md
      - The store for Redis clients: redis.md
  - Explanation:
      - Guarantees: consistency.md
      - Clusters: cluster.md
      - Isolation: isolation.md
      - Architecture: architecture.md
      - Database protocol: ranges-protocol.md
      - Heartbeats and idle groups: liveness.md
      - Models: spec/README.md
      - Invariants: invariants.md
      - Performance: performance.md
      - Benchmarks: bench/README.md
  - Reference:
      - Limits: limits.md
      - Engine API: api.md
      - Python reference: reference.md
      - Command line: commands.md
      - Configuration: configuration.md
      - Admin API: admin.md
      - Admin API reference: openapi.md
      - Metrics: metrics.md
      - Storage format: wal-format.md
      - Client protocol: client-protocol.md
      - Wire format: wire-format.md
      - Changelog: changelog.md
  - Contributing:
      - Contributing: CONTRIBUTING.md
      - Testing: tests/README.md
      - Features and their tests: tests/features.md
      - Security: SECURITY.md
