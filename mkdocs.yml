# The documentation's site: `make docs` builds it. tests/e2e/docs tries every example on its pages.
site_name: Kvorum
site_description: etcd in Python, with a client and fixtures for tests
docs_dir: docs
site_dir: build/site
use_directory_urls: false # the pages can be read from a directory, without a web server
strict: true

nav:
  - Start:
      - index.md
      - start/install.md
      - start/tutorial.md
      - evaluate/when-to-use.md
  - Guide:
      - guide/running.md
      - guide/web-servers.md
      - guide/keys.md
      - guide/watches.md
      - guide/locks.md
      - guide/queues.md
      - guide/errors.md
      - guide/testing.md
  - Integrations:
      - integrations/celery.md
      - integrations/redis.md
      - integrations/django-celery-beat.md
      - integrations/apscheduler.md
      - integrations/pytorch.md
      - integrations/other-clients.md
  - Operating:
      - operations/setup.md
      - operations/instances.md
      - operations/kubernetes.md
      - operations/security.md
      - operations/backups.md
      - operations/monitoring.md
      - operations/troubleshooting.md
      - operations/upgrades.md
      - operations/older-releases.md
      - operations/proxies.md
      - operations/kvorumctl.md
  - Evaluate:
      - evaluate/guarantees.md
      - evaluate/limits.md
      - evaluate/differences.md
      - evaluate/performance.md
      - evaluate/how-kvorum-is-tested.md
  - Design:
      - internals/storage.md
      - internals/requests.md
      - internals/dependencies.md
  - Reference:
      - reference/client.md
      - reference/async.md
      - reference/data.md
      - reference/recipes.md
      - reference/embed.md
      - reference/testing.md
      - reference/celery.md
      - reference/flags.md
      - reference/commands.md
      - reference/metrics.md
      - reference/monitoring.md
      - reference/errors.md
      - reference/exit-codes.md
      - reference/differences.md
      - reference/benchmarks.md

theme:
  name: material
  font: false # nothing is loaded from elsewhere
  icon:
    logo: material/database-sync-outline
  features: [content.code.copy, navigation.footer, navigation.tabs, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: material/weather-sunny, name: Light }

extra_css: [assets/pages.css]

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            docstring_style: null # plain Markdown
            extensions: [scripts/docstring_markdown.py]
            filters: ["!^_"]
            group_by_category: false
            heading_level: 3
            members_order: source
            overloads_only: true
            separate_signature: true
            show_bases: false
            show_if_no_docstring: true
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true

markdown_extensions:
  - pymdownx.highlight: { default_lang: sh, pygments_lang_class: true }
  - pymdownx.quotes: { callouts: true } # boxes, as GitHub has them
  - pymdownx.snippets: { base_path: ., check_paths: true } # includes files from examples/
  - pymdownx.superfences
  - scripts.repository_links:RepositoryLinkExtension
  - tables
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } } # as on GitHub
