"""Accessibility checks for console pages: keyboard, screen reader, contrast and small screens."""

from pathlib import Path

AXE = Path(__file__).parents[2] / "build" / "axe-core" / "node_modules" / "axe-core" / "axe.min.js"
RULES = ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa", "best-practice"]
DISPLAY_MODES = (
    ("light", 1120, 800, RULES),
    # Run only the rules whose result can differ in this mode.
    ("dark", 360, 740, {"type": "rule", "values": ["color-contrast", "target-size"]}),
)
RUN = """rules => axe.run(document, {runOnly: rules, resultTypes: ["violations"]}).then(
    found => found.violations.flatMap(({id, nodes}) => nodes.map(
        node => `${id}: ${node.html.slice(0, 200)} (${node.failureSummary})`)))"""

# Finds text that is squeezed to one or two letters per line.
SQUEEZED = """() => {
    const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
    const found = [];
    while (texts.nextNode()) {
        const range = document.createRange();
        range.selectNodeContents(texts.currentNode);
        const lines = [...range.getClientRects()];
        if (lines.length > 4 && lines.every(line => line.width < 32))
            found.push(texts.currentNode.data.trim());
    }
    return found;
}"""


def complaints(page, paths):
    """Return the problems of the pages in light desktop mode and in dark mobile mode.

    Without axe-core (installed by `tests/setup.sh`), check only for horizontal scrolling and
    squeezed text.
    """
    found = []
    for path in paths:
        page.goto(path)
        page.get_by_role("heading", level=1).wait_for()
        if AXE.exists():
            page.evaluate(AXE.read_text())
        for scheme, width, height, rules in DISPLAY_MODES:
            page.set_viewport_size({"width": width, "height": height})
            page.emulate_media(color_scheme=scheme, reduced_motion="reduce")
            where = f"{path} in {scheme} mode, {width} wide: "
            if not page.evaluate("document.documentElement.scrollWidth <= innerWidth"):
                found.append(f"{where}scrolls sideways")
            found += [f"{where}squeezes {text}" for text in page.evaluate(SQUEEZED)]
            found += [where + text for text in (page.evaluate(RUN, rules) if AXE.exists() else ())]
    return found
