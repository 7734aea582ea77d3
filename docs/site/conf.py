"""Sphinx configuration of the documentation site. `make site` builds it into build/site.

The source directory is the root of the repository, so that relative links work both on the site and
on a code host. The pages are plain Markdown: the navigation is defined here, not in them.

Sphinx with MyST was chosen because it parses CommonMark, as code hosts do, and loads nothing from
other hosts. MkDocs 1 is no longer developed, and Zensical uses another dialect of Markdown.
"""

from pathlib import Path

from sphinx.application import Sphinx

ROOT = Path(__file__).resolve().parents[2]

# The sidebar. A pattern stands for the matching pages that are not listed by name.
NAVIGATION = {
    "Learn": "docs/tutorial docs/concepts docs/choosing docs/platforms examples/README",
    "How-to guides": """
        docs/how-to/send docs/how-to/consume docs/how-to/filter docs/how-to/order docs/how-to/delay
        docs/how-to/retries docs/how-to/jobs docs/how-to/replay docs/how-to/request-reply
        docs/how-to/transactions docs/how-to/effectively-once docs/how-to/retention
        docs/how-to/service docs/how-to/test docs/how-to/tracing docs/how-to/hooks docs/how-to/shell
        docs/how-to/celery docs/how-to/taskiq docs/how-to/autoscaling docs/how-to/*
    """,
    "Operate": """
        docs/operations docs/operations/set-up docs/operations/containers docs/operations/monitoring
        docs/operations/upgrade docs/operations/* docs/console docs/guarantees docs/performance
    """,
    "Secure": "docs/security docs/security/users docs/security/permissions docs/security/*",
    "Reference": """
        docs/reference/api docs/reference/attributes
        docs/reference/client-settings docs/reference/broker-settings
        docs/reference/cli docs/reference/metrics docs/reference/errors docs/options docs/rocketmq
        docs/glossary
    """,
    "Project": """
        CHANGELOG CONTRIBUTING SECURITY docs/architecture docs/decisions docs/testing
        jepsen_tests/sim/controls benchmarks/README benchmarks/peers/README
    """,
}

project = "dledger"
root_doc = "docs/index"
include_patterns = [
    "docs/**",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
    "benchmarks/README.md",
    "benchmarks/peers/README.md",
    "examples/README.md",
    "jepsen_tests/sim/controls.md",
]
exclude_patterns = [".*", "build"]
extensions = ["myst_parser", "sphinx_copybutton"]
myst_heading_anchors = 4
highlight_language = "text"
smartquotes = False  # would turn the dashes of command-line options into one dash

html_theme = "furo"
html_title = "dledger"
html_static_path = ["static"]
html_css_files = ["site.css"]
html_extra_path = ["index.html"]
html_copy_source = False
html_show_copyright = False
html_use_index = False


def setup(app: Sphinx) -> None:
    """Register the site's hooks."""
    app.connect("source-read", _add_navigation)
    app.connect("html-page-context", _add_reference_style)


def _add_reference_style(app: Sphinx, page: str, *_context: object) -> None:
    if page.startswith("docs/reference/"):
        app.add_css_file("reference.css")


def _add_navigation(_app: Sphinx, page: str, source: list[str]) -> None:
    if page == root_doc:
        for caption, patterns in NAVIGATION.items():
            source[0] += _toctree(patterns, f":caption: {caption}")
    elif page == "docs/reference/api":
        source[0] += _toctree("docs/reference/api-*")


def _toctree(patterns: str, options: str = "") -> str:
    """Return a hidden table of contents. A pattern without a match stays in it, as an error."""
    pages = []
    for pattern in patterns.split():
        paths = sorted(ROOT.glob(f"{pattern}.md")) or [ROOT / pattern]
        pages += [f"/{path.relative_to(ROOT).with_suffix('')}" for path in paths]
    return "\n".join(["\n```{toctree}", ":hidden:", options, "", *dict.fromkeys(pages), "```\n"])
