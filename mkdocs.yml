# For Zensical, which `make site` runs.
site_name: Fencepost
docs_dir: build/manual
plugins: [search, offline]
extra_css: [theme/site.css]
extra_javascript: [theme/tables.js]
extra:
  generator: false
  # Lets search run from file://. It is shim/index.js of that npm package, unchanged.
  polyfills: [{path: theme/iframe-worker-1.0.4.js, type: text/javascript, async: false, defer: false}]
theme:
  font: false
  icon: {logo: lucide/fence}
  features: [content.code.copy, navigation.footer, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true}
nav:
  - Fencepost: README.md
  - tutorial.md
  - concepts.md
  - contents.md
  - Guides:
      - Build:
          - guides/publishing.md
          - guides/django.md
          - guides/flask.md
          - guides/fastapi.md
          - guides/testing.md
          - guides/receiving.md
          - guides/listen.md
          - guides/api.md
      - Serve customers:
          - guides/tenants.md
          - guides/portal.md
          - guides/product.md
          - guides/event-types.md
          - guides/expressions.md
          - guides/endpoints.md
      - Run it:
          - guides/production.md
          - guides/containers.md
          - guides/platforms.md
          - guides/configuration.md
          - guides/access.md
          - guides/single-sign-on.md
          - guides/monitoring.md
          - guides/incidents.md
          - guides/maintenance.md
          - guides/copies.md
  - Reference:
      - Sending:
          - reference/subscriptions.md
          - reference/requests.md
          - reference/signatures.md
          - reference/expressions.md
          - reference/catalogue.md
          - reference/limits.md
      - When it fails:
          - reference/errors.md
          - reference/health.md
          - reference/holds.md
          - reference/events.md
          - reference/metrics.md
      - Interfaces:
          - reference/dashboard.md
          - reference/portal.md
          - reference/python.md
          - reference/sql.md
          - reference/commands.md
          - reference/settings.md
          - reference/configuration.md
          - reference/listen.md
      - HTTP API:
          - Overview: reference/api/README.md
          - reference/api/events.md
          - reference/api/deliveries.md
          - reference/api/incidents.md
          - reference/api/replays.md
          - reference/api/subscriptions.md
          - reference/api/tenants.md
          - reference/api/event-types.md
          - reference/api/sources.md
          - reference/api/access.md
          - reference/api/monitoring.md
          - reference/api/objects.md
      - Running it:
          - reference/compatibility.md
          - reference/security.md
          - reference/database.md
          - reference/what-is-kept.md
          - reference/compression.md
          - reference/performance.md
  - Rarely needed:
      - Switching:
          - guides/switching.md
          - reference/imports.md
          - reference/formats.md
      - The relay:
          - guides/relay.md
          - reference/outbox.md
      - guides/scale-out.md
  - CHANGELOG.md
  - Threat model: SECURITY.md
  - Development:
      - CONTRIBUTING.md
      - reference/architecture.md
      - reference/benchmarks.md
