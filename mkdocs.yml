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
      - start/from-another-client.md
  - Evaluate:
      - evaluate/when-to-use.md
      - evaluate/guarantees.md
      - evaluate/differences.md
      - evaluate/limits.md
      - evaluate/performance.md
      - evaluate/how-kvorum-is-tested.md
  - Guide:
      - guide/join.md
      - guide/compose.md
      - guide/keys.md
      - guide/transactions.md
      - guide/live-settings.md
      - guide/service-discovery.md
      - guide/locks.md
      - guide/leaders.md
      - guide/queues.md
      - guide/recipes.md
      - guide/asyncio.md
      - guide/gevent.md
      - guide/errors.md
      - guide/embedding.md
  - Integrations:
      - integrations/python-etcd3.md
      - integrations/celery.md
      - integrations/redis.md
      - integrations/pytorch.md
      - integrations/apscheduler.md
  - Testing:
      - testing/index.md
      - testing/embedded.md
      - testing/fixtures.md
  - Operating:
      - operations/index.md
      - operations/setup.md
      - operations/helm.md
      - operations/instances.md
      - operations/production.md
      - operations/security.md
      - operations/monitoring.md
      - operations/backlog.md
      - operations/troubleshooting.md
      - operations/backups.md
      - operations/members.md
      - operations/upgrades.md
      - operations/kubernetes.md
      - operations/memory.md
      - operations/damage.md
      - operations/kvorumctl.md
      - operations/http.md
      - operations/proxies.md
      - operations/load-balancers.md
      - operations/support.md
  - Internals:
      - internals/index.md
      - internals/code.md
      - internals/requests.md
      - internals/event-loop.md
      - internals/storage.md
      - internals/cluster.md
      - internals/startup.md
      - internals/sidecar.md
      - internals/network.md
      - internals/client.md
      - internals/embedding.md
      - internals/dependencies.md
      - internals/etcd-fixes.md
      - internals/adding.md
  - Reference:
      - reference/flags.md
      - reference/commands.md
      - reference/metrics.md
      - reference/monitoring.md
      - reference/errors.md
      - reference/exit-codes.md
      - reference/client.md
      - reference/async.md
      - reference/data.md
      - reference/recipes.md
      - reference/embed.md
      - reference/celery.md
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
extra_javascript: [assets/diagrams.js]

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
  - pymdownx.superfences:
      # With the class "mermaid", the theme would load Mermaid from another host.
      custom_fences: [{ name: mermaid, class: diagram }]
  - scripts.repository_links:RepositoryLinkExtension
  - tables
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } } # as on GitHub
