# The site that `scripts/docs` builds. Add each new page to `nav`.
site_name: p2pnode
site_description: A peer-to-peer learning node
docs_dir: docs
site_dir: site
use_directory_urls: false # the files open without a server

theme:
  name: material
  font: false # the site loads nothing from other machines
  features:
    - content.code.copy
    - navigation.sections
    - navigation.top
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo

extra_css: [site.css]
plugins: [search]
hooks: [scripts/pages.py]

nav:
  - Overview: index.md
  - Tutorials:
      - tutorials/first-network.md
      - tutorials/own-loop.md
      - tutorials/hospitals.md
      - tutorials/consortium.md
  - How to:
      - how-to/install.md
      - how-to/attack.md
      - how-to/own-rule.md
      - how-to/taggants.md
      - how-to/own-model.md
      - how-to/survival-and-counts.md
      - how-to/pictures.md
      - how-to/unequal-sites.md
      - how-to/speed.md
      - how-to/large-models.md
      - how-to/scores.md
      - how-to/leave-one-out.md
      - how-to/use-elsewhere.md
      - how-to/privacy.md
      - how-to/runs.md
      - how-to/membership.md
      - how-to/ports.md
      - how-to/lan.md
      - how-to/five-machines.md
      - how-to/operations.md
      - how-to/monitoring.md
  - Reference:
      - reference/glossary.md
      - reference/commands.md
      - reference/python.md
      - reference/attach.md
      - reference/fit.md
      - reference/data.md
      - reference/results.md
      - reference/membership.md
      - reference/privacy.md
      - reference/recipes.md
      - reference/guarantees.md
      - reference/rules.md
      - reference/testbed.md
      - reference/platforms.md
      - reference/releases.md
      - reference/files.md
      - reference/findings.md
      - reference/secure-aggregation.md
      - reference/shared-noise.md
      - reference/wire.md
      - benchmarks.md
  - Explanation:
      - explanation/architecture.md
      - explanation/protocols.md
      - explanation/waiting.md
      - explanation/proofs.md
      - explanation/estimates.md
      - explanation/threat-model.md
      - explanation/data-protection.md
      - explanation/limits.md
      - explanation/cost.md
      - explanation/comparison.md
  - Project:
      - changelog.md
      - contributing.md

markdown_extensions:
  - admonition
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}} # the same anchors as on GitHub

validation:
  nav: {omitted_files: ignore, not_found: warn} # listings of source files are not in the menu
  links: {anchors: warn, not_found: warn, absolute_links: warn, unrecognized_links: warn}
