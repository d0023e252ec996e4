# Built by `python docs/build.py`, which writes build/docs first; MkDocs 1.x and Material 9.x.
# No overrides, and no plugin but search, so that whatever comes after Material can read this file.
site_name: cqs
site_description: Exact softmax attention over long sequences, cut by cyclic quorum sets into equal, independent tasks
docs_dir: build/docs
site_dir: site
use_directory_urls: false
strict: true

theme:
  name: material
  font: false
  features:
    - navigation.sections
    - navigation.footer
    - navigation.top
    - content.code.copy
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle:
        icon: material/weather-night
        name: Dark
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle:
        icon: material/weather-sunny
        name: Light

extra_css:
  - site.css

plugins:
  - search:
      separator: '[\s\-.,:;()\[\]=]+'  # so that `plan.traffic` is found by "traffic"

markdown_extensions:
  - admonition
  - attr_list
  - tables
  - toc:
      permalink: true
  - pymdownx.arithmatex:
      generic: true
  - pymdownx.highlight
  - pymdownx.superfences

validation:
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Start: index.md
  - Concepts: concepts.md
  - All of it in one page: textbook.md
  - Explorer: explorer/index.html
  - How to:
      - Masks and scores: how-to/masks-and-scores.md
      - Coming from another library: how-to/coming-from-other-libraries.md
      - Attention larger than memory: how-to/larger-than-memory.md
      - Models of PyTorch: how-to/pytorch.md
      - Models of Hugging Face: how-to/huggingface.md
      - JAX: how-to/jax.md
      - Images and video: how-to/images-and-video.md
      - Long-context models: how-to/long-context-models.md
      - Graphs and molecules: how-to/graphs.md
      - Speech: how-to/speech.md
      - Retrieval and recommenders: how-to/retrieval.md
      - Decoding: how-to/decoding.md
      - Where attention goes: how-to/attention-maps.md
      - Kernel regression: how-to/kernel-regression.md
      - GPUs: how-to/gpu.md
      - Several machines: how-to/several-machines.md
      - Ring attention: how-to/ring-attention.md
      - Resume a run, and share it: how-to/jobs.md
      - Containers and services: how-to/services.md
      - Gradients: how-to/gradients.md
      - Training in PyTorch: how-to/autograd.md
      - Trained functions of scores: how-to/trained-scores.md
      - Compiled and exported models: how-to/compiled-models.md
      - Check a result: how-to/check-a-result.md
      - Experiments of your own: how-to/experiments.md
  - What it does: features.md
  - Speed: speed.md
  - Speed on a GPU: speed-on-a-gpu.md
  - Accuracy: accuracy.md
  - When CQS wins: when-cqs-wins.md
  - Lessons:
      - notebooks/index.md
      - notebooks/01_attention.md
      - notebooks/02_quorums.md
      - notebooks/03_scheduler.md
      - notebooks/04_workers.md
      - notebooks/05_tiler.md
      - notebooks/06_masks.md
      - notebooks/07_memory.md
      - notebooks/08_gpu.md
      - notebooks/09_case_study.md
      - notebooks/10_gradients.md
      - notebooks/11_language_model.md
  - Reference:
      - api/index.md
      - api/attention.md
      - api/masks-and-scores.md
      - api/quorums.md
      - api/plans.md
      - api/running.md
      - api/devices.md
      - api/watching.md
      - api/errors.md
  - Decisions:
      - decisions/README.md
      - decisions/versions.md
      - decisions/compiled-kernel.md
      - decisions/numpy-kernel.md
      - decisions/quorums.md
      - decisions/plans.md
      - decisions/jobs-and-gradients.md
      - decisions/masks.md
      - decisions/checks.md
      - decisions/browser.md
      - decisions/gpus.md
  - Glossary: glossary.md
