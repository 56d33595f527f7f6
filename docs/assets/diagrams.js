// Renders the Mermaid blocks of a page. `make docs` copies the library next to this file.
// This is not a module, because browsers do not load modules from file:// URLs.
(() => {
  const MIN_SCALE = 0.7; // smaller text is hard to read, so a wider diagram scrolls instead
  const blocks = [...document.querySelectorAll("pre.diagram")];
  const sources = blocks.map((block) => block.textContent);
  let nextId = 0;

  function configure() {
    const isDark = document.body.dataset.mdColorScheme === "slate";
    mermaid.initialize({
      startOnLoad: false,
      theme: isDark ? "dark" : "default",
      look: "classic",
      themeVariables: isDark ? { noteTextColor: "#fff", edgeLabelBackground: "#222" } : {},
      themeCSS: ".actor-line { opacity: 0.25; }", // lifelines run through the labels
      flowchart: { nodeSpacing: 20, rankSpacing: 32, padding: 8, minNodeWidth: 0 },
      sequence: { width: 70, height: 40, actorMargin: 12, diagramMarginX: 10, mirrorActors: false },
    });
  }

  async function renderAll() {
    configure();
    for (const [index, block] of blocks.entries()) {
      block.innerHTML = (await mermaid.render(`diagram-${nextId++}`, sources[index])).svg;
      const svg = block.querySelector("svg");
      svg.style.minWidth = `${svg.viewBox.baseVal.width * MIN_SCALE}px`;
    }
  }

  // The library is large, so only pages with diagrams load it.
  if (blocks.length === 0) return;
  const library = document.createElement("script");
  library.src = new URL("mermaid.tiny.js", document.currentScript.src);
  library.onload = async () => {
    const colorSchemeObserver = new MutationObserver(renderAll);
    colorSchemeObserver.observe(document.body, { attributeFilter: ["data-md-color-scheme"] });
    await renderAll();
    // The diagrams have moved the heading that the URL points to.
    document.querySelector(":target")?.scrollIntoView();
  };
  document.head.append(library);
})();
