# The site that `scripts/docs` builds. Add each new page to `nav`.
site_name: p2pnode
site_description: Decentralized federated learning for PyTorch, with Byzantine fault tolerance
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
  - manual.md
  - Start:
      - start/install.md
      - start/first-network.md
      - start/lan.md
      - start/how-it-works.md
  - Attack:
      - attack/attackers.md
      - attack/experiments.md
      - attack/own-attack.md
  - Train:
      - train/own-script.md
      - train/own-task.md
      - train/tables.md
      - train/unequal-sites.md
      - train/gpus.md
      - train/use-the-model.md
  - Operate:
      - operate/found.md
      - operate/relays.md
      - operate/members.md
      - operate/monitor.md
      - operate/recover.md
      - operate/maintain.md
  - Protect:
      - protect/privacy.md
      - protect/leave-one-out.md
      - protect/data-protection.md
  - papers.md
  - limits.md
  - Reference:
      - reference/glossary.md
      - reference/commands.md
      - reference/python.md
      - reference/keys.md
      - reference/findings.md
      - reference/files.md
      - reference/recipes.md
      - reference/guarantees.md
      - reference/attach.md
      - reference/fit.md
      - reference/data.md
      - reference/survival-and-counts.md
      - reference/privacy.md
      - reference/results.md
      - reference/exports.md
      - reference/sets.md
      - reference/taggants.md
      - reference/founding.md
      - reference/relays.md
      - reference/runs.md
      - reference/membership.md
      - reference/node.md
      - reference/alerts.md
      - reference/cost.md
      - reference/platforms.md
      - reference/testbed.md
      - reference/comparison.md
  - Specification:
      - specification/architecture.md
      - specification/threat-model.md
      - specification/protocols.md
      - specification/proofs.md
      - specification/wire.md
      - specification/updates.md
      - specification/rotation.md
      - specification/differences.md
      - specification/error-bounds.md
      - specification/estimates.md
      - specification/secure-aggregation.md
      - specification/shared-noise.md
  - Project:
      - benchmarks.md
      - upgrade.md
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
