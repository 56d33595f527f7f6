// Defines findClippedText(), which lists the text that a user cannot read in full. This script must run before the
// page's own scripts, because a canvas does not remember its text.

(() => {
  /** Boxes are rounded to whole pixels, but text is not. */
  const TOLERANCE_PX = 1;
  /** Only values, and the comparison of many members, are meant to scroll sideways. */
  const SCROLLS_SIDEWAYS = ".code, .comparison .table";

  const clippedByCanvas = new WeakMap();
  const { clearRect, fillText } = CanvasRenderingContext2D.prototype;
  Object.assign(CanvasRenderingContext2D.prototype, {
    clearRect(...area) {
      clippedByCanvas.set(this.canvas, []);
      clearRect.apply(this, area);
    },
    fillText(text, x, y) {
      const size = this.measureText(text);
      const box = {
        left: x - size.actualBoundingBoxLeft,
        right: x + size.actualBoundingBoxRight,
        top: y - size.actualBoundingBoxAscent,
        bottom: y + size.actualBoundingBoxDescent,
      };
      const bounds = new DOMRect(0, 0, this.canvas.width, this.canvas.height);
      if (exceedsWidth(box, bounds) || exceedsHeight(box, bounds)) clippedByCanvas.get(this.canvas).push(text);
      fillText.call(this, text, x, y);
    },
  });

  function exceedsWidth(box, bounds) {
    return Math.max(bounds.left - box.left, box.right - bounds.right) > TOLERANCE_PX;
  }

  function exceedsHeight(box, bounds) {
    return Math.max(bounds.top - box.top, box.bottom - bounds.bottom) > TOLERANCE_PX;
  }

  /** Return the element that cuts off a text node, or out of which the text runs into its neighbor. */
  function findClippingElement(node) {
    const range = new Range();
    range.setStart(node, node.data.search(/\S/));
    range.setEnd(node, node.data.trimEnd().length);
    const box = range.getBoundingClientRect();
    for (let element = node.parentElement; element && !element.matches(SCROLLS_SIDEWAYS); element = element.parentElement) {
      const { display, overflowY, textOverflow } = getComputedStyle(element);
      if (display === "inline") continue;
      const bounds = element.getBoundingClientRect();
      const hasEllipsis = textOverflow === "ellipsis" && element.scrollWidth > element.clientWidth;
      if (hasEllipsis || exceedsWidth(box, bounds) || (overflowY === "hidden" && exceedsHeight(box, bounds))) return element;
    }
    return undefined;
  }

  /** Text for screen readers is hidden with a clip path. */
  function isForScreenReaders(element) {
    return element !== null && (getComputedStyle(element).clipPath !== "none" || isForScreenReaders(element.parentElement));
  }

  window.findClippedText = () => {
    const found = [...document.querySelectorAll("canvas")].flatMap((canvas) => clippedByCanvas.get(canvas) ?? []).map((text) => `${text} (canvas)`);
    const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
    for (let node; (node = walker.nextNode()); ) {
      const parent = node.parentElement;
      if (!node.data.trim() || !parent.checkVisibility() || isForScreenReaders(parent)) continue;
      const element = findClippingElement(node);
      if (element) found.push(`${node.data.trim()} (${[element.localName, ...element.classList].join(".")})`);
    }
    return [...new Set(found)];
  };
})();
